"""The lifecycle of one worker or server process, from fork to exit."""
