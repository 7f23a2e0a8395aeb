#!/bin/bash
# SLURM: four workers on two nodes train examples/digits.py. The job survives preemption and its time limit.
#
#   sbatch examples/cluster/digits.sbatch

#SBATCH --job-name=digits
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=4
#SBATCH --time=00:10:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

set -euo pipefail

# The tasks authenticate with this token. Keep it off command lines, which other users can read.
PACELINE_TOKEN=$(head -c 32 /dev/urandom | base64)
export PACELINE_TOKEN

# Some SLURM versions do not pass --cpus-per-task on to srun.
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK

# On SIGTERM the tasks save a checkpoint and exit with 75. The folder runs/ must be on a shared file system.
code=0
srun paceline train examples/digits.py:train --save-every 60s || code=$?

# SLURM itself requeues after preemption or a node failure, but not at the time limit.
if [ "$code" = 75 ]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
