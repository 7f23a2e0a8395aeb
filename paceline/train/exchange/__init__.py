"""What a training loop knows of its backend, and the helpers that several backends share.

Start with `interfaces.py`.
"""
