"""Lightning's accelerator for the test device."""

import torch
from lightning.pytorch.accelerators import Accelerator


class FakeAccelerator(Accelerator):
    def setup_device(self, device):
        torch.fake.set_device(device)

    def teardown(self):
        torch.fake.synchronize()

    @staticmethod
    def parse_devices(devices):
        return devices

    @staticmethod
    def get_parallel_devices(devices):
        return [torch.device("fake", index) for index in range(devices)]

    @staticmethod
    def auto_device_count():
        return 1

    @staticmethod
    def is_available():
        return True

    @staticmethod
    def name():
        return "fake"
