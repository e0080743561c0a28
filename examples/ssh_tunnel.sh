#!/bin/bash
# Usage: ssh_tunnel.sh serve, on the head node; ssh_tunnel.sh USER@HEAD, on each worker.
# A worker needs train.py, and a copy of the head's ~/.ray/auth_token.
export RAY_AUTH_MODE=token

if [ "${1:?serve or USER@HEAD}" = serve ]; then
    export RAY_memory_monitor_refresh_ms=0
    ray start --head --port 6379 --ray-client-server-port 10001 --include-dashboard=false || exit
    asgrad serve --out runs/big --auto-resume --until-time 3600
else
    ssh -f -N -L 10001:127.0.0.1:10001 -o ExitOnForwardFailure=yes -o ServerAliveInterval=15 "$1" || exit
    RAY_ADDRESS=ray://127.0.0.1:10001 python train.py
fi
