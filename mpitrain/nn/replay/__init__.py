"""Capture what some code does with arrays of the host, and replay that without the code: `--graphs` on CPUs.

    proxy.py      the code runs once on proxies, which report each use of their numbers
    capture.py    lists these uses as operations
    optimise.py   drops dead and repeated operations, and lets others work in place
    record.py     gives arrays fixed buffers, and runs the calls that are left
    guards.py     notices that a layer's attributes have changed

    Passes._run_microbatches      on a CPU, any kind of passes may hand its microbatches to a Replay
      Replay.run_all              training/trainer/replay.py: plain, capture, check or replay, by the microbatch's shape
        Capture                   the usual code runs on proxies, which list ufuncs, kernels and views
        Record.replay             a loop over those calls; some of them report to the trainer

- A capture sees each use of the numbers, or is spoiled. So a mistake in a rule gives a refusal, not a stale value. Code
  that must look at numbers goes through base/process/capturing.py, and takes its memory from `memory.empty`.
- A capture takes the branches of a plain pass, and hence has its bits. Write `x.__class__ is np.ndarray`, since
  `type(x)` tells a proxy from an array.
- A layer is one call in each direction, unless it declares `captures` (nn/captured.py). Then it must hand its weights
  and gradients to `tracked`.
- The user's code is replayed only on request, under the contract of `graphs=True`. A comparison with a plain pass finds
  a breach. Do not teach the guard a further way to a value.
- Ranks never agree on replays. Each decides alone, so a pass must not exchange anything but through the strategy.
"""
