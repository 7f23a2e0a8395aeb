"""Find paceline's warnings in a run's output."""

from paceline.utils.log import PREFIX

CHOICES = (
    "gradients are summed among the workers",
    "so the servers hold the model",
    "so the run uses all-reduce",
    "the run uses parameter servers",
)
"""These lines report what paceline has chosen. They are no warnings."""


def warnings_in(output):
    return [line for line in output.splitlines() if PREFIX in line and not any(each in line for each in CHOICES)]
