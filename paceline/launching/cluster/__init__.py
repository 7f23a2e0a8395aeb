"""Locate a run from another process or host: invitations, launcher variables and rendezvous."""
