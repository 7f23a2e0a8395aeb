"""An accelerate program with a frozen encoder, a tracker, save hooks, an EMA, previews and rotating checkpoints."""

import os
import shutil
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker
from diffusers import UNet2DModel
from diffusers.training_utils import EMAModel
from torch.utils.data import DataLoader

STEPS_PER_EPOCH = 3


class Journal(GeneralTracker):
    name = "journal"
    requires_logging_directory = False

    @property
    def tracker(self):
        return self

    def add_preview(self, step):
        self.log({"preview": None}, step)

    def log(self, values, step=None):
        with open(os.environ["JOURNAL"], "a") as file:
            print(step, *values, file=file)


def main():
    accelerator = Accelerator(cpu=True, project_dir="out", log_with=Journal())
    torch.manual_seed(0)
    encoder = torch.nn.Conv2d(3, 3, 2, stride=2).requires_grad_(False)
    blocks = {"down_block_types": ["DownBlock2D"] * 2, "up_block_types": ["UpBlock2D"] * 2, "add_attention": False}
    unet = UNet2DModel(block_out_channels=(8, 8), layers_per_block=1, norm_num_groups=4, **blocks)
    average = EMAModel(unet.parameters(), decay=0.8)
    loader = DataLoader(torch.randn(4 * STEPS_PER_EPOCH, 3, 8, 8), batch_size=4)

    def save(models, weights, folder):
        if accelerator.is_main_process:
            torch.save([models[0].state_dict(), average.state_dict()], Path(folder, "both.pt"))
            weights.clear()

    def load(models, folder):
        trained, averaged = torch.load(Path(folder, "both.pt"))
        models.pop().load_state_dict(trained)
        average.load_state_dict(averaged)

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)
    unet, optimizer, loader = accelerator.prepare(unet, torch.optim.SGD(unet.parameters(), 0.05, 0.9), loader)
    accelerator.init_trackers("denoiser")
    done = 0
    if "LATEST" in os.environ:
        done = max((int(each.suffix[1:]) for each in Path("out").glob("step.*")), default=0)
        accelerator.load_state(f"out/step.{done}")
    for _ in range(done // STEPS_PER_EPOCH, int(os.environ.get("EPOCHS", 4))):
        for images in loader:
            noise = torch.randn(4, 3, 4, 4)
            loss = (unet(encoder(images) + noise, torch.full([4], 5)).sample - noise).square().mean()
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            average.step(unet.parameters())
            done += 1
            accelerator.log({"loss": loss.item()}, step=done)
            time.sleep(float(os.environ.get("STEP_S", 0)))
            if accelerator.is_main_process and done % STEPS_PER_EPOCH == 0:
                average.store(unet.parameters())
                average.copy_to(unet.parameters())
                with torch.no_grad():
                    preview = unet(torch.randn(2, 3, 4, 4), torch.full([2], 5)).sample
                average.restore(unet.parameters())
                accelerator.get_tracker("journal", unwrap=True).add_preview(done)
                for old in Path("out").glob("step.*"):
                    shutil.rmtree(old)
                accelerator.save_state(f"out/step.{done}")
                torch.save(preview, f"out/preview-{done}.result")
    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        average.copy_to(unet.parameters())
        unet.save_pretrained("out/unet")
        torch.save(UNet2DModel.from_pretrained("./out/unet").state_dict(), "out/unet.result")
    accelerator.end_training()


if __name__ == "__main__":
    main()
