"""`--survive`: a job that starts its ranks again after a failure, from snapshots in memory.

mpitrain run --survive      restarts.py: turns sockets, logins and signals into events, and carries out actions
  the policy                policy.py, from events to actions; launch/roll.py: what failed; pool.py: who is to blame
  the job's files           job_files.py: locks, and the last save
  the job's record          launch/record.py: its options and programs; for plain requeues, too, with their progress
  hub                       hub.py: knows all keepers; holds events, and each run's newest manifest
  keeper, one on each host  host_keeper.py: snapshots in memory, and links; it outlives the ranks
  ranks                     launch/attempt.py: which attempt this is
    fit                     recovery.py: when to take a snapshot; training/loop/checks.py: when to compare ranks
      snapshots.py          the files, manifest and loader of a checkpoint, at the keepers

Of these, job_files.py, recovery.py and snapshots.py know runs, and so are in training/survive/.

- One place decides, without I/O. `tests/support/simulated_job.py` plays seeded histories on the same policy; a new kind
  of failure goes there first. All times are in `launch/times.py`, which says which must exceed which.
- Each port is a `Listener` (`launch/listener.py`), so all have one handshake.
- `run` never sees a tensor, and ranks never recover. After a failure all start again, and resume as always.
- Keepers serve ranges by TCP, not by MPI. So the loader stays lazy, and hosts without ranks still give their files.
- No state is kept before the hardware has been compared (`checks/hardware.py`). So none needs to be withdrawn.
- Whatever writes into a run's folder or deletes there calls `check_attempt` first (`store/folder_lock.py`);
  `write_whole` does.
- A rank that ends the job over an error of the program says `failed` first (`launch/lifeline.py`). Any other death is
  taken for a failure of the machine, and so are the errors in `launch/machine_faults.py`. Others that a machine may
  have caused get one restart.
- One process has one set of signals (`training/loop/signals.py`), however many trainings it runs.
  `tests/support/job_histories.py` interrupts such programs anywhere.
"""
