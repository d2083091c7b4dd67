"""What all other folders build on: arrays, graphs, memory, files, messages, the process and the compiled kernels."""
