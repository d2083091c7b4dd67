#!/bin/bash
# Train on two nodes, four ranks on each, for as many jobs as it takes:
#
#     sbatch scripts/train.sbatch                     from the folder of your clone, after `make train`
#     sbatch scripts/train.sbatch --algorithm ring    options go to the program
#
# Two minutes before its time limit the job saves the run, and puts itself into the queue again; there it continues.
# The same happens if a node fails or the job is preempted, from the last save (--save-every, 10 minutes by default).
#
# The lines below are defaults; the same options given to sbatch win:  sbatch --nodes=8 --partition=long ...
# You may have to add what your site asks for: --account, --partition, --gres, --mem.
#
#SBATCH --job-name=mpitrain
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=1
#SBATCH --time=00:30:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out

set -uo pipefail

# Python with mpitrain in it, in a folder that every node sees. VENV=... sbatch ... names another than the clone's;
# docs/start/install.md says how to make one for your site's MPI.
source "${VENV:-.venv}/bin/activate" || exit

# To use the site's MPI, load its module here; mpi4py must then have been built against it, or find its library:
#     module load openmpi
#     export MPI4PY_LIBMPI=/path/to/libmpi.so

echo "job $SLURM_JOB_ID, start ${SLURM_RESTART_COUNT:-0}: $SLURM_NTASKS ranks on $SLURM_JOB_NODELIST"

run="runs/job-$SLURM_JOB_ID"  # the run starts there, or continues

# `mpitrain run` takes srun --mpi=pmix (Open MPI) or srun --mpi=pmi2 (MPICH) where this SLURM has them, else the MPI
# library's mpirun, which finds the job's nodes by itself. To decide yourself, write one of
#     srun --mpi=pmix python -m mpitrain --folder "$run" "$@" &
#     mpirun -n "$SLURM_NTASKS" python -m mpitrain --folder "$run" "$@" &
# The wrong kind of srun starts worlds of one rank; the program then says so and which launcher to use.
mpitrain run -n "$SLURM_NTASKS" --dry-run --folder "$run" "$@"
mpitrain run -n "$SLURM_NTASKS" --folder "$run" "$@" &
training=$!

# The signal comes to this script alone, which passes it on: sent to all steps it would end mpirun's own helpers.
trap 'kill -USR1 $training' USR1
while wait $training; code=$?; kill -0 $training 2>/dev/null; do :; done  # a signal ends `wait`, too

job=$SLURM_JOB_ID  # but the last task of an array has the number of the whole array
[ -z "${SLURM_ARRAY_TASK_ID:-}" ] || job=${SLURM_ARRAY_JOB_ID}_${SLURM_ARRAY_TASK_ID}

# In the grace time of a preemption the ranks get SIGTERM, and SLURM requeues no job that ends by then.
[ $code != 143 ] || ! scontrol show job "$job" | tr -d "\n" | grep -q "JobState=RUNNING.*PreemptTime=[0-9]" || code=75

if [ $code != 69 ]; then
    rm -f "$run.lost"
elif scontrol show job "$job" | grep -q JobState=RUNNING && echo "$SLURM_JOB_NODELIST" >> "$run.lost"; then
    [ "$(wc -l < "$run.lost")" -gt 3 ] || code=75  # a host was lost: go on from the last checkpoint, 3 times in a row
fi

if [ $code = 75 ]; then  # saved, but not finished
    echo "job $job goes back into the queue, and will continue by itself"
    scontrol requeue "$job"
elif [ $code = 138 ]; then
    echo "the job has made no progress before its time limit: expected a longer --time; --signal takes two minutes"
fi
exit $code
