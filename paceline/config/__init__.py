"""Parse and validate the values of job settings. `paceline.job` declares the settings themselves."""
