#!/usr/bin/env bash
# Prints the curves of "Growth" in docs/benchmarks.md.
#
#   benches/growth.sh PROGRAM [regions] [data] [lists] [histories]
#
# For data larger than memory, limit the page cache too: systemd-run --scope -p MemoryMax=2G benches/growth.sh ...
set -euo pipefail

skerry=${1:?usage: benches/growth.sh PROGRAM [CURVE...]}
shift
[ "$#" -gt 0 ] || set -- regions data lists histories

# A minute, because stores with many regions resolve their timestamps only every 20 seconds.
regions() {
  for count in 1 1000 10000 50000; do
    "$skerry" bench scenario idle --regions "$count" --seconds 60
    "$skerry" bench put --separate --api batch --clients 256 --regions "$count" --keys 1000000 --warm-up 3 --seconds 10
  done
}

for curve in "$@"; do
  case "$curve" in
    regions) regions ;;
    data) "$skerry" bench scenario data --data 10240 --seconds 5 ;;
    lists) "$skerry" bench scenario lists --length 1000000 --trials 5 ;;
    histories) "$skerry" bench scenario histories --length 100000 --trials 101 ;;
    *) echo "there is no curve $curve" >&2; exit 1 ;;
  esac
done
