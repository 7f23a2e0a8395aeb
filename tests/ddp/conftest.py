# Importing PyTorch's own tests freezes the flags of `torch.backends` for the whole process.
collect_ignore = ["programs/pytorch_tests.py"]
