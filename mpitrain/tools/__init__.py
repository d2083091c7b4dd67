"""What only some commands need: the doctor, benchmarks, HTML pages, sweeps, the search for schedules, the course."""
