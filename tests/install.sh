#!/usr/bin/env bash
# Installs from a local git URL with the commands of docs/operations/deployment.md, outside the checkout,
# and makes a first call. The repository is a snapshot of the tracked files, with any uncommitted changes.
#
#   bash tests/install.sh [python] [npm] [pnpm] [yarn] [rust] [broker]
#
# By default, it runs all sections. `broker` makes a release build from scratch. The others use
# target/debug/queen, or QUEEN_TEST_BROKER.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tuning/prerequisites.sh

sections=("$@")
[ $# -gt 0 ] || sections=(python npm pnpm yarn rust broker)
for section in "${sections[@]}"; do
  [[ $section =~ ^(python|npm|pnpm|yarn|rust|broker)$ ]] || { say "unknown section: $section" && exit 2; }
done

require_postgresql
require_programs git curl python3
no_proxy=${no_proxy:-${NO_PROXY:-}}
export no_proxy=127.0.0.1${no_proxy:+,$no_proxy}

dir=$(mktemp -d)
# Cargo keeps a clone of each git dependency, under the name of its repository.
name=queen-$(basename "$dir")
trap 'rm -rf "$dir" "${CARGO_HOME:-$HOME/.cargo}"/git/{db,checkouts}/"$name"-*' EXIT

create_repository() {
  mkdir "$dir/$name"
  git ls-files -z | tar -c --null --ignore-failed-read -T - | tar -x -C "$dir/$name"
  git -C "$dir/$name" init --quiet
  git -C "$dir/$name" add --all
  git -C "$dir/$name" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign -m snapshot
}

# run_documented TEXT [URL]: runs the command of the manual that contains TEXT.
run_documented() {
  local command
  command=$(sed -n 's/^\$ \(.*GIT_URL.*\)/\1/p' "$checkout/docs/operations/deployment.md" | grep -F "$1")
  say "$command"
  bash -ec "${command//GIT_URL/${2:-file://$dir/$name}}"
}

# Sets `url`. The broker stops when the section's subshell exits.
start_broker() {
  url=
  # shellcheck source=/dev/null
  source "$checkout/tests/support/broker.sh"
}

# run_examples LIBRARY: runs the examples of its README in the current directory, against a new broker.
run_examples() {
  start_broker
  python3 "$checkout/tests/clients/readme.py" "$checkout/clients/$1/README.md" "$url" "$QUEEN_TEST_BROKER"
}

# A user's build has none of the settings of the checkout.
use_plain_cargo() {
  require_rust
  unset CARGO_TARGET_DIR CONFIG_SITE
}

install_python() {
  require_venv
  python3 -m venv .venv
  PATH=$PWD/.venv/bin:$PATH PIP_QUIET=1 run_documented "pip install"
  run_examples python
}

# new_project PACKAGE: starts a JavaScript project, with the latest release of a package manager.
new_project() {
  require_node
  npm install --loglevel=error --no-audit --no-fund --prefix "$PWD.tools" "$1@latest"
  PATH=$PWD.tools/node_modules/.bin:$PATH
  hash -r
  echo '{}' >package.json
}

check_node_modules() {
  [ -f "node_modules/queen-rpc/$(node -p 'require("./node_modules/queen-rpc/package.json").types')" ]
  run_examples javascript
}

install_npm() {
  new_project npm
  run_documented "npm install"
  npm ci
  check_node_modules
}

install_pnpm() {
  new_project pnpm
  run_documented "pnpm add"
  rm -r node_modules
  pnpm install --frozen-lockfile
  check_node_modules
}

install_yarn() {
  new_project @yarnpkg/cli-dist
  # Yarn takes no file URL, so git replaces this one.
  local repository=https://127.0.0.1:1/queen.git
  export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=url.file://$dir/$name.insteadOf GIT_CONFIG_VALUE_0=$repository
  export YARN_GLOBAL_FOLDER=$PWD.tools/cache
  run_documented "yarn add" "$repository"
  yarn install --immutable
  export NODE_OPTIONS="--require $PWD/.pnp.cjs --experimental-loader $PWD/.pnp.loader.mjs --no-warnings"
  run_examples javascript
}

install_rust() {
  use_plain_cargo
  cargo init --quiet --vcs none --name example
  run_documented "cargo add"
  cargo add --quiet tokio --features macros,rt
  CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 run_examples rust
}

install_broker() {
  local allocator
  use_plain_cargo
  CARGO_INSTALL_ROOT=$PWD run_documented "cargo install"
  allocator=$(sed -n 's/^JEMALLOC_SYS_WITH_MALLOC_CONF = "\(.*\)"/\1/p' "$checkout/.cargo/config.toml")
  if [ -z "$allocator" ] || ! grep -qaF "$allocator" bin/queen; then
    say "the documented command must set the allocator's options as .cargo/config.toml does"
    return 1
  fi
  export QUEEN_TEST_BROKER=$PWD/bin/queen
  start_broker
  export QUEEN_URL=$url
  bin/queen reply greet '"Hello!"' &
  local worker=$! reply
  reply=$(bin/queen request greet '"Ada"' --wait) || say "the call failed"
  kill "$worker"
  [ "$reply" = '"Hello!"' ]
}

create_repository
for section in "${sections[@]}"; do
  say "$section"
  mkdir "$dir/$section"
  (
    cd "$dir/$section"
    "install_$section"
  )
done
say "installed from git: ${sections[*]}"
