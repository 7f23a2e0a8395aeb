"""`test_real_steps.py` adds this folder to `machines/choice/kinds/`, as if its module had been copied there."""
