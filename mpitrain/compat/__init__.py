"""All that exists only for the programs and the runs of earlier releases. The rest of the code knows today's alone."""
