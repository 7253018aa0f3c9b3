# What `run` and `release` share: timed steps, background jobs, and the preparation of a clone.
#
# If root starts a script, it tests the last commit as an ordinary user, in a clone in that user's
# home, and only the steps that need root keep it. Anyone else tests the working tree.
# shellcheck shell=bash disable=SC2034

is_root=$(($(id -u) == 0))
user=raftkv-ci
as_user=() # the prefix of a command that runs without privileges
user_path=$PATH
skipped=()
durations=()
declare -A running=() # the process ID of each background job

# step NAME COMMAND...: run a command, and record how long it takes.
step() {
  local started_at=$SECONDS
  current=$1
  printf '\n=== %s (at %d s)\n' "$1" "$SECONDS"
  "${@:2}"
  durations+=("$(printf '%5d s  %s' $((SECONDS - started_at)) "$1")")
  current=
}

# background NAME COMMAND...: start a job.
background() {
  set -m # gives the job its own process group, which `finish` can end
  (
    started_at=$SECONDS
    "${@:2}"
    echo "$1: done after $((SECONDS - started_at)) s"
  ) </dev/null >"$logs/$1.log" 2>&1 &
  running[$1]=$!
  set +m
}

# Wait for all jobs. If one failed, show its output and fail.
await_jobs() {
  local name code=0
  for name in "${!running[@]}"; do
    wait "${running[$name]}" || code=$?
    unset "running[$name]"
    if ((code)); then
      tail -n 100 "$logs/$name.log"
      echo "the job '$name' failed with code $code; its output is in $logs/$name.log"
      exit "$code"
    fi
    tail -n 1 "$logs/$name.log"
  done
}

finish() {
  local code=$? pid what
  for pid in "${running[@]}"; do
    kill -- "-$pid" 2>/dev/null || true
  done
  printf '\n=== durations\n'
  printf '%s\n' "${durations[@]}"
  for what in "${skipped[@]}"; do
    echo "skipped: $what"
  done
  if ((code)); then
    echo "FAILED after $SECONDS s, in: ${current:-the script itself}"
  else
    echo "passed in $SECONDS s"
  fi
  exit "$code"
}

# The user gets our environment, such as the settings of package mirrors, except what is in our home.
create_user() {
  local name
  getent passwd "$user" >/dev/null || useradd --create-home --user-group "$user"
  user_home=$(getent passwd "$user" | cut -d : -f 6)
  as_user=(setpriv --reuid "$user" --regid "$user" --init-groups --no-new-privs env)
  for name in $(compgen -e); do
    [[ $name != XDG_* && ${!name} != "$HOME"/* ]] || as_user+=(-u "$name")
  done
  user_path=$(tr : '\n' <<<"$PATH" | grep -v "^$HOME/" | paste -s -d :)
  as_user+=(HOME="$user_home" USER="$user" LOGNAME="$user" PATH="$user_path")
}

# The user may be unable to reach this directory. Its caches stay for the next run.
enter_users_clone() {
  local clone=${user_home:?}/raftkv
  rm -rf "$clone"
  git -c advice.detachedHead=false clone --quiet --no-hardlinks . "$clone"
  cd "$clone" || exit
  # Root's steps share the clone. They must trust it, and leave no cache that the user cannot write.
  export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.directory GIT_CONFIG_VALUE_0=$PWD
  export PYTEST_ADDOPTS="-p no:cacheprovider"
}

# install_programs PROGRAM[:PACKAGE]...: install the Debian packages of the missing programs.
install_programs() {
  local missing=() each
  for each; do
    command -v "${each%:*}" >/dev/null || missing+=("${each#*:}")
  done
  "${as_user[@]}" python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
  ((${#missing[@]})) || return 0
  if ((is_root)) && command -v apt-get >/dev/null; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
  else
    skipped+=("tests that need ${missing[*]}: not installed")
  fi
}

# Enter the tree to test, and arrange for the summary at the end.
begin() {
  trap finish EXIT
  trap 'exit 130' INT TERM
  ((!is_root)) || create_user
  step "system packages" install_programs make git curl openssl ip:iproute2 promtool:prometheus
  ((!is_root)) || enter_users_clone
  logs=$PWD/build/ci
  rm -rf "$logs" && mkdir -p "$logs"
  ((!is_root)) || chown -R "$user:" .
  # The prefix of a command that needs the programs of `make tools`, and must not skip their tests.
  with_tools=(env PATH="$PWD/build/tools:$user_path" REQUIRE_TOOLS=1)
}

# install_python VERSION: set `python` to the arguments that make needs to use that version.
# These builds are optimized, so they also run the tests faster than many a machine's own Python.
install_python() {
  local place=$PWD/build/python-$1
  python=()
  if command -v micromamba >/dev/null &&
    "${as_user[@]}" micromamba create -q -y -p "$place" -c conda-forge "python=$1"; then
    python=(PYTHON="$place/bin/python" VENV=".venv-$1")
  else
    skipped+=("Python $1: micromamba did not install it, so the machine's Python ran its tests")
  fi
}

install_image_python() {
  install_python "$(sed -nE 's/^FROM python:([0-9]+\.[0-9]+).*/\1/p' Dockerfile | head -1)"
}
