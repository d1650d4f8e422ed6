#!/usr/bin/env bash
# Installs each release artifact in a clean directory, and runs the examples of its README.
# The Debian package is only unpacked, so that the test does not change the system.
#
#   bash tests/package.sh [DIRECTORY]
#
# DIRECTORY is the output of packaging/release.sh. By default, the test packages target/debug/queen.
set -euo pipefail
set -o errtrace
dist=${1:+$(realpath -e "$1")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tuning/prerequisites.sh

require_rust
require_postgresql
require_programs systemd-analyze:systemd ps:procps setpriv:util-linux readelf:binutils curl python3
require_node
require_venv
no_proxy=${no_proxy:-${NO_PROXY:-}}
export no_proxy=127.0.0.1${no_proxy:+,$no_proxy}

dir=$(mktemp -d -p "$(fast_temp_dir)")
# Under root, embedded PostgreSQL runs as another user.
chmod 755 "$dir"
# A tmpfs may not allow executables.
installed=$(mktemp -d)
broker=
trap 'stop_broker; rm -rf "$dir" "$installed"' EXIT
trap 'say "failed at line $LINENO: $BASH_COMMAND"' ERR

with_settings=(env -i PATH="$PATH" PORT=0 QUEEN_PIN=off QUEEN_PG_BIN="$(postgresql_bin_dir)" QUEEN_DATA_DIR="$dir/data")

# start_broker [WRAPPER...] EXECUTABLE: starts it, and sets `url` and `executable`.
start_broker() {
  executable=$(realpath "${*: -1}")
  : >"$dir/log"
  "${with_settings[@]}" "$@" 2>"$dir/log" &
  broker=$!
  for _ in {1..1200}; do
    url=$(sed -n 's|.*dashboard=\(http://[0-9.:]*\).*|\1|p' "$dir/log")
    if [ -n "$url" ] && curl -fs -o /dev/null "$url/readyz"; then return; fi
    kill -0 "$broker" || break
    sleep 0.1
  done
  cat "$dir/log"
  return 1
}

stop_broker() {
  if [ -n "$broker" ] && kill "$broker"; then
    wait "$broker" || say "the broker exited with status $?"
  fi
  broker=
}

enter_clean_directory() {
  mkdir "$installed/$1"
  cd "$installed/$1"
}

run_examples() {
  python3 "$checkout/tests/clients/readme.py" "$1" "$url" "$executable"
}

if [ -z "$dist" ]; then
  dist=$dir/dist
  bash packaging/release.sh --broker "$target_dir/debug/queen" --out "$dist"
fi
cd "$dist"
sha256sum --check --strict SHA256SUMS
[ "$(wc -l <SHA256SUMS)" -eq 5 ]
# The directory may also contain earlier releases.
artifact() {
  echo "$dist/$(grep -o "[^ ]*\.$1\$" "$dist/SHA256SUMS")"
}

say "tarball"
enter_clean_directory tarball
tar -xzf "$(artifact tar.gz)" --strip-components=1
cmp LICENSE "$checkout/LICENSE"
version=$(./queen --version | cut -d' ' -f2)
grep -q "^## $version" CHANGELOG.md
readelf --section-headers --wide queen | awk '/\.symtab|\.debug_info/ { found = 1 } END { exit found }'
glibc=$(readelf --version-info queen | grep -oP 'Name: GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
grep -qF "glibc $glibc or later" INSTALL.txt
start_broker ./queen

say "wheel"
enter_clean_directory python
python3 -m venv .venv
.venv/bin/pip install --quiet --disable-pip-version-check "$(artifact whl)"
metadata=$(echo .venv/lib/*/site-packages/queen_rpc-*.dist-info)
cmp "$metadata/licenses/LICENSE" "$checkout/LICENSE"
run_examples "$metadata/METADATA"
run_examples ../tarball/README.md

say "npm package"
enter_clean_directory javascript
npm install --loglevel=error --no-audit --no-fund --prefix . "$(artifact tgz)"
cmp node_modules/queen-rpc/LICENSE "$checkout/LICENSE"
[ -f node_modules/queen-rpc/index.d.ts ]
run_examples node_modules/queen-rpc/README.md

# The workspace's builds cannot be reused, and would hide a feature that the crate's manifest omits.
# The lock file selects versions that are already downloaded.
say "crate"
enter_clean_directory rust
cargo init --quiet --vcs none --name example
cp "$checkout/Cargo.lock" .
tar -xf "$(artifact tar)"
cmp queen-rpc-*/LICENSE "$checkout/LICENSE"
cargo add --quiet --path queen-rpc-*/
cargo add --quiet tokio --features macros,rt
CARGO_TARGET_DIR=$target_dir/package-test CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
  run_examples queen-rpc-*/README.md
stop_broker

say "Debian package"
enter_clean_directory deb
dpkg-deb --raw-extract "$(artifact deb)" package
dpkg-deb --contents "$(artifact deb)" | awk '/^-/ && !/\/docs\// { print $6, $1, $2 }' | LC_ALL=C sort >files
diff - files <<'END'
./etc/queen/queen.env -rw------- root/root
./usr/bin/queen -rwxr-xr-x root/root
./usr/lib/systemd/system/queen.service -rw-r--r-- root/root
./usr/share/doc/queen/CHANGELOG.md -rw-r--r-- root/root
./usr/share/doc/queen/README.md -rw-r--r-- root/root
./usr/share/doc/queen/SECURITY.md -rw-r--r-- root/root
./usr/share/doc/queen/copyright -rw-r--r-- root/root
END
cmp package/usr/bin/queen ../tarball/queen
diff -r package/usr/share/doc/queen/docs ../tarball/docs
grep -qx "Version: $version-1" package/DEBIAN/control
grep -qF "Depends: libc6 (>= $glibc)" package/DEBIAN/control
# The dependencies in the control file provide only these libraries.
readelf --dynamic package/usr/bin/queen |
  awk '/NEEDED/ && !/\[(lib(c|m|dl|pthread|rt|gcc_s)\.so|ld-linux)/ { print; found = 1 } END { exit found }'
# An upgrade must keep the operator's settings.
grep -qx /etc/queen/queen.env package/DEBIAN/conffiles
grep -q 'adduser .* queen$' package/DEBIAN/postinst
for script in postinst prerm postrm; do
  sh -n "package/DEBIAN/$script"
  grep -q queen.service "package/DEBIAN/$script"
done

sed "s|^ExecStart=|&$PWD/package/usr/bin/|" package/usr/lib/systemd/system/queen.service >queen.service
systemd-analyze verify --recursive-errors=no ./queen.service
# `queen backup` cannot reach a socket in the unit's private /tmp.
grep -qx RuntimeDirectory=queen queen.service

package/usr/bin/queen help settings >help
sed -n 's/^#\([A-Z_]*\)=.*/\1/p' package/etc/queen/queen.env | while read -r setting; do
  grep -qw "$setting" help
done

# As under systemd, the data directory belongs to the service's user, and nobody else can enter it.
rm -rf "$dir/data"
mkdir -m 700 "$dir/data"
as_service=()
if [ "$(id -u)" -eq 0 ]; then
  chmod a+x "$installed" . package
  chown nobody: "$dir/data"
  as_service=(setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups)
else
  say "NOTE: without root, the service and the restore run as the same user"
fi
queen=$PWD/package/usr/bin/queen
start_broker "${as_service[@]}" "$queen"
cd ../python
run_examples ../deb/package/usr/share/doc/queen/README.md

say "the restore of docs/operations/postgresql.md"
QUEEN_URL=$url "$queen" push restored '"kept"'
"${with_settings[@]}" "$queen" backup queen.dump
stop_broker
mv -T "$dir/data/cluster" "$dir/data/cluster.old"
"${with_settings[@]}" "$queen" restore queen.dump
start_broker "${as_service[@]}" "$queen"
QUEEN_URL=$url "$queen" pop restored | grep -qx '"kept"'
say "all artifacts work"
