#!/usr/bin/env bash
# Prints the curves of "Growth" in docs/benchmarks.md.
#
#   benches/growth.sh PROGRAM [regions] [data[=MIB]] [gc[=MIB]] [lists] [histories] [requests]
#
# PROGRAM is the skerry to measure. The scenarios are run by $SKERRY_BENCHES, which `make bench WHAT=growth` builds.
# `data` loads 10 GiB unless it is given a size, in a control group with 2 GiB of memory. `gc` loads 1 GiB.
set -euo pipefail

skerry=${1:?usage: benches/growth.sh PROGRAM [CURVE...]}
shift
[ "$#" -gt 0 ] || set -- regions data gc lists histories requests

driver=${SKERRY_BENCHES:-target/debug/skerry-benches}
scenario() { "$driver" scenario "$@" --program "$skerry"; }

data() {
  "$(dirname "$0")/limit_memory.sh" 2048 "$driver" scenario data --data "$1" --seconds 5 --program "$skerry"
}

# A minute, because stores with many regions resolve their timestamps only every 20 seconds.
regions() {
  for count in 1 1000 10000 50000; do
    scenario idle --regions "$count" --seconds 60
    "$skerry" bench put --separate --api batch --clients 256 --regions "$count" --keys 1000000 --warm-up 3s --duration 10s
  done
}

requests() {
  for count in 1 100 1000 10000 50000; do
    scenario requests --regions "$count" --clients 256 --seconds 10
  done
  scenario pools --regions 1000 --clients 256 --seconds 10
  scenario tenants --rate 1200 --seconds 10
  scenario overwrite --data 480
}

for curve in "$@"; do
  case "$curve" in
    regions) regions ;;
    requests) requests ;;
    data) data 10240 ;;
    data=*) data "${curve#data=}" ;;
    gc) scenario gc --data 1024 ;;
    gc=*) scenario gc --data "${curve#gc=}" ;;
    lists) scenario lists --length 1000000 --trials 5 ;;
    histories) scenario histories --length 100000 --trials 101 ;;
    *) echo "there is no curve $curve" >&2; exit 1 ;;
  esac
done
