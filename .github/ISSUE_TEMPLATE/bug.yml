name: Bug report
description: A run fails, hangs, or gives another result than one process.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not paste an invitation, a token, a site's key file or a run's `credentials` file.** Anyone who has one can join your run.
        The report of `paceline check` hides the usual secrets, but logs and tracebacks hide nothing, and can quote your data.

        Report a vulnerability privately, as `SECURITY.md` describes.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the whole error message, with its `fix:` line.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: Command
      description: The command on each machine. Write INVITATION in place of the invitation.
      placeholder: paceline run --hosts gpu2 -- python train.py
      render: shell
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report of paceline check
      description: >-
        Run `paceline check --machines 2 -- python train.py` with your own training command, and paste
        `runs/check-TIME/report.txt`. If the check does not apply or cannot run, say why.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and devices
      description: >-
        For each machine: its system, its device, and the output of `python --version` and
        `pip list | grep -iE 'paceline|torch|transformers|accelerate|peft|trl|lightning'`.
      render: text
    validations:
      required: true
  - type: checkboxes
    id: secrets
    attributes:
      label: Secrets
      options:
        - label: This report contains no invitation, token or key.
          required: true
