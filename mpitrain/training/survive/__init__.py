"""The half of `--survive` that knows runs: snapshots, recovery and the last save. launch/survive/ explains both."""
