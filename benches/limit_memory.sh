#!/usr/bin/env bash
# Runs a command in a new control group that limits its memory, including the page cache.
#
#   benches/limit_memory.sh MIB COMMAND...
#
# Linux only. Needs root with cgroup v1, and systemd with cgroup v2.
set -euo pipefail

bytes=$((${1:?usage: benches/limit_memory.sh MIB COMMAND...} << 20))
shift

parent=$(sed -n 's/^[0-9]*:memory://p' /proc/self/cgroup)
if [ -z "$parent" ]; then
  if [ "$(id -u)" = 0 ]; then manager=--system; else manager=--user; fi
  exec systemd-run "$manager" --scope --quiet -p "MemoryMax=$bytes" -p MemorySwapMax=0 "$@"
fi

# The new group is a child of the current one, whose limits therefore still apply.
group=/sys/fs/cgroup/memory$parent/skerry-bench-$$
mkdir "$group"
trap 'rmdir "$group"' EXIT
echo "$bytes" >"$group/memory.limit_in_bytes"
echo 0 >"$group/memory.swappiness"

# This script stays outside, because only an empty group can be removed.
(
  echo "$BASHPID" >"$group/cgroup.procs"
  exec "$@"
)
