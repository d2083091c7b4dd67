"""What exists only for the programs and the runs of earlier releases. docs/architecture.md has a map."""
