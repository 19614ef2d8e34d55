#!/usr/bin/env bash
# Builds the etcd that `make bench WHAT=compare` measures, as DIRECTORY/etcd. Distributions ship versions that are
# years old and much slower. Needs Go.
set -euo pipefail

version=3.7.4
mkdir -p "${1:?usage: benches/etcd.sh DIRECTORY}"
cd "$1"
if [ -x etcd ] && ./etcd --version | grep -x "etcd Version: $version" >/dev/null; then
  exit
fi
if ! command -v go >/dev/null; then
  echo "etcd $version is built with Go, which is not installed (https://go.dev/doc/install)" >&2
  exit 1
fi

# `go install` refuses etcd's module because of its `replace` lines, so a module of our own imports it.
cat >main.go <<'GO'
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
GO
rm -f go.mod go.sum
go mod init etcd
go get "go.etcd.io/etcd/server/v3/etcdmain@v$version"
go build -o etcd .
