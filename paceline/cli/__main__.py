"""`python -m paceline.cli` is the same as `python -m paceline`."""

from paceline.cli.entry_point import main

if __name__ == "__main__":
    main()
