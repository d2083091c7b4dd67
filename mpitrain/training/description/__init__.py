"""What a run is, in plain values: its options, what goes together, and what a resume may change."""
