"""The command line's front end: from flags and config.toml to a trainer, and from a run's folder to a network."""
