#!/usr/bin/env bash
# Checks the files that unchecked.txt does not list, with mypy, tsc and ShellCheck. Sourced by tests/lint.sh.
set -euo pipefail

readonly unchecked=tests/lint/unchecked.txt
# The length of that list. Lower it when you remove a line, and never raise it.
readonly unchecked_count=161

failures=0

fail() {
  say "$*"
  failures=$((failures + 1))
}

check_list() {
  local file count commit original
  count=$(grep --count '' "$unchecked")
  if [ "$count" -gt "$unchecked_count" ]; then
    fail "$unchecked may only shrink, but has grown from $unchecked_count to $count lines"
  elif [ "$count" -lt "$unchecked_count" ]; then
    fail "$unchecked has shrunk; set unchecked_count to $count in ${BASH_SOURCE[0]}"
  fi

  # The count misses a replaced line, so also compare with the oldest version that this clone has.
  commit=$(git log --diff-filter=A --format=%H -- "$unchecked" 2>/dev/null | tail -n 1) || commit=
  if [ -n "$commit" ]; then
    original=$(git show "$commit:$unchecked")
  else
    original=$(<"$unchecked")
  fi
  while IFS= read -r file || [ -n "$file" ]; do
    [ -f "$file" ] || fail "$file does not exist; remove it from $unchecked"
    grep -qxF -- "$file" <<<"$original" || fail "$file is new; remove it from $unchecked"
  done <"$unchecked"
}

# kind_of FILE: prints python, shell, the runtime of a JavaScript file, or nothing if no tool checks the file.
kind_of() {
  local first_line shebang='^#!.*[/ ](ba|da)?sh( |$)'
  case $1 in
    */vendor/*) ;;
    *.sh | *.bash) echo shell ;;
    tests/harness/*.py) echo python ;;
    tests/*.py | tests/*.js | tests/*.[cm]js | tests/*.ts | */test_*.py | */conftest.py | *.test.js | *.test.mjs) ;;
    *.py | *.pyi) echo python ;;
    loadtest/k6/*.js) echo k6 ;;
    src/server/dashboard/*.js) echo browser ;;
    *.js | *.[cm]js | *.ts | *.[cm]ts) echo node ;;
    *) if IFS= read -r -n 80 first_line <"$1" && [[ $first_line =~ $shebang ]]; then echo shell; fi ;;
  esac
}

# check_python TOOLS FILE...
check_python() {
  local tools=$1 file directory module options
  local -A directories=()
  shift
  # Unlisted modules are checked themselves. `silent` reads the types of the listed ones, and hides their errors.
  options=(--strict --python-version 3.10 --follow-imports silent --cache-dir "$tools/mypy_cache")
  while IFS= read -r file; do
    module=${file#clients/python/}
    [[ $module == queen_rpc/* ]] || module=${module##*/}
    module=${module%.py}
    options+=(--untyped-calls-exclude "${module//\//.}")
  done < <(grep '\.py$' "$unchecked")

  # One run per directory, because several have a main.py or a rig.py.
  for file in "$@"; do
    directories[$(dirname "$file")]+=$file$'\n'
  done
  for directory in "${!directories[@]}"; do
    # The scripts that start the benchmarks put the same directories on PYTHONPATH.
    local search_path=clients/python:bench/compare files
    [ -f "$directory/__init__.py" ] || search_path=$directory:$search_path
    mapfile -t files < <(printf %s "${directories[$directory]}")
    MYPYPATH=$search_path mypy "${options[@]}" "${files[@]}" || fail "mypy rejected a file in $directory"
  done
}

# check_javascript TOOLS RUNTIME FILE...
check_javascript() {
  local tools=$1 runtime=$2 file
  shift 2
  for file in "$@"; do
    [[ $file == *js ]] || continue
    # tsc ignores the comment if code precedes it.
    [ "$(sed -n '1{/^#!/d};p;q' "$file")" = '// @ts-check' ] || fail "$file must begin with // @ts-check"
    if grep -q @ts-nocheck "$file"; then
      fail "$file must not contain @ts-nocheck"
    fi
  done
  node tests/lint/tsconfig.mjs "$runtime" "$@" >"$tools/tsconfig.json"
  tsc --project "$tools/tsconfig.json" || fail "tsc rejected a file for $runtime"
}

# check_new_files TOOLS: runs all checks, and then fails if one has. TOOLS is the directory of the installed tools.
check_new_files() {
  local tools=$1 file kind paths files
  local -A files_by_kind=()
  check_list
  # An empty repository lists every file that is not ignored, also in an unpacked archive.
  git init --quiet --bare "$tools/empty.git"
  paths=$(git --git-dir="$tools/empty.git" --work-tree=. -c core.quotePath=false ls-files --others --exclude-standard |
    grep -vxFf "$unchecked")
  while IFS= read -r file; do
    [ -f "$file" ] || continue
    kind=$(kind_of "$file")
    [ -z "$kind" ] || files_by_kind[$kind]+=$file$'\n'
  done <<<"$paths"

  for kind in "${!files_by_kind[@]}"; do
    mapfile -t files < <(printf %s "${files_by_kind[$kind]}")
    say "checking new files ($kind): ${#files[@]}"
    case $kind in
      python) check_python "$tools" "${files[@]}" ;;
      shell) shellcheck --external-sources --source-path=SCRIPTDIR "${files[@]}" || fail "ShellCheck rejected a script" ;;
      *) check_javascript "$tools" "$kind" "${files[@]}" ;;
    esac
  done
  [ "$failures" -eq 0 ]
}
