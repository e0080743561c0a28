#!/bin/bash
#SBATCH --ntasks=4 --gpus-per-task=1 --cpus-per-task=8 --time=01:15:00
#SBATCH --requeue --open-mode=append

trap : TERM  # stay alive while the server saves
export RAY_AUTH_MODE=token RAY_TMPDIR=/tmp/ray-$SLURM_JOB_ID
export RAY_memory_monitor_refresh_ms=0 RAY_CLIENT_SERVER_MAX_THREADS=$((100 + 4 * SLURM_NTASKS))
ray start --head --port 6379 --ray-client-server-port 10001 --include-dashboard=false || exit

# With these Slurm variables, Lightning, timm and others would start one DDP job.
RAY_ADDRESS=ray://$(hostname):10001 ASGRAD_WORKERS=$SLURM_NTASKS \
    srun --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" --kill-on-bad-exit=0 --wait=0 \
    bash -c 'export ASGRAD_RANK=$SLURM_PROCID SLURM_JOB_NAME=bash
        unset SLURM_{PROCID,LOCALID,NTASKS,NPROCS} PMI_{RANK,SIZE}
        exec python train.py' &

asgrad serve --address "$(hostname):6379" --out "${RUN:-runs/$SLURM_JOB_ID}" --auto-resume \
    --until-time 3600 --idle-timeout 600 || exit
wait  # for workers that still evaluate or save
