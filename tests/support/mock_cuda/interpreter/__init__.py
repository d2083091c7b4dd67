"""An interpreter of PTX, the code that NVRTC makes of a kernel. It runs on the CPU, one warp at a time.

ptx.py           reads the text
kernel.py        turns a function into steps, and launches them
instructions.h   what each instruction does; types.h has the types of their operands
machine.cpp      the order of warps and lanes; the checks of addresses, races and barriers
compiler.py      builds the C++
"""
