"""Programs that others wrote for mpi4py, unchanged.

run             a script or a module on virtual ranks: in one process, without a launcher
mpi/            mpi4py's names, with virtual ranks behind them
process         what a virtual rank has of its own: main module, arguments, random numbers, printed lines
torch_by_rank   the same for PyTorch: its generators and settings
workers         multiprocessing on virtual ranks; spawned: what its processes find as mpi4py
real_ranks      mpi4py's communicator under mpirun, so that a report can say for which message a rank waits
pytest_plugin   pytest --ranks: tests on virtual ranks
"""
