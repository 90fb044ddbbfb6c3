#!/usr/bin/env bash
# Starts rayqueue, and then runs the command that deploys your stages. Run it in the background at each boot of Ray's head.
#
#   boot.sh --min-nodes N [OTHER OPTIONS OF rayqueue start] [-- COMMAND...]
#
# A step that fails is logged and repeated until it succeeds. The delay doubles each time, up to 160 seconds.
#
# To run Ray as a service, create its token with `ray get-auth-token --generate` on the head, and copy ~/.ray/auth_token
# to every machine. Then run these commands on the head:
#
#   bash boot.sh --min-nodes 3 --node-selector rayqueue=broker --data-dir /var/lib/rayqueue -- python pipeline.py /shared/landing &
#   exec ray start --block --head
#
# Run this command on each broker machine. Its variable gives the brokers a normal CPU priority.
#
#   RAY_worker_niceness=0 exec ray start --block --address=HEAD_IP:6379 --labels=rayqueue=broker
#
# Let the services restart whenever Ray exits. Its status is 1 even after a clean drain. With systemd, set
# KillMode=mixed, so that only `ray start` receives SIGTERM.
set -u

retry() {
  local description=$1
  local delay_s=5
  shift
  until "$@"; do
    echo "boot.sh: $description failed with status $?. The next attempt is in $delay_s s." >&2
    sleep "$delay_s"
    if ((delay_s < 160)); then
      delay_s=$((delay_s * 2))
    fi
  done
  echo "boot.sh: $description succeeded." >&2
}

start_options=()
while (($# > 0)) && [[ $1 != -- ]]; do
  start_options+=("$1")
  shift
done

# The standard output contains the token, which does not belong in a log. Progress and errors go to the standard error.
retry "The start of rayqueue" rayqueue start "${start_options[@]}" >/dev/null
if (($# > 1)); then
  retry "The deployment" "${@:2}"
fi
