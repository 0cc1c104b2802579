#!/usr/bin/env bash
# Installs clients/python outside the checkout, from a wheel and from a git URL, and runs its tests
# against a cluster of STRATA_BIN.
#
#   STRATA_BIN=FILE scripts/test-python.sh [ARGUMENT OF UNITTEST...]
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/test-tools.sh python3 urllib3 git
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export PIP_NO_INDEX=1 PIP_FIND_LINKS=${STRATA_CACHE:-$HOME/.cache/strata}/python-client/wheels
export PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1

# A repository of its own also has the changes that are not committed.
repository=$scratch/repository
mkdir -p "$repository/clients"
cp -R clients/python "$repository/clients/"
git -C "$repository" init --quiet
git -C "$repository" add .
git -C "$repository" -c user.name=test -c user.email=test@example.invalid -c commit.gpgsign=false \
    commit --quiet --message test

python3 -m venv "$scratch/wheel"
python3 -m venv --without-pip "$scratch/git"
pip=$scratch/wheel/bin/pip
"$pip" wheel --no-deps --wheel-dir "$scratch" "$repository/clients/python"
"$pip" install "$scratch"/stratakv-*.whl
"$pip" --python "$scratch/git/bin/python" install "git+file://$repository#subdirectory=clients/python"

INSTALLED_PYTHONS=$scratch/wheel/bin/python:$scratch/git/bin/python \
    timeout 1800 "$scratch/wheel/bin/python" -B -m unittest discover -s clients/python/tests --durations 5 "$@"
