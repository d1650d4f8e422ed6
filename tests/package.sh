#!/usr/bin/env bash
# Packages target/debug/queen with cargo-deb and checks the result, without installing it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tuning/prerequisites.sh

require_rust
require_programs dpkg-shlibdeps:dpkg-dev systemd-analyze:systemd ps:procps curl
cargo_deb=target/tools/bin/cargo-deb
# Pinned, because later versions may refuse the dev profile. Unoptimized, because xz does the work.
[ -x "$cargo_deb" ] || CARGO_PROFILE_DEV_DEBUG=false cargo install cargo-deb \
  --version 3.8.0 --locked --debug --no-default-features --features gzip --root target/tools

dir=$(mktemp -d)
root=$dir/root
broker=
trap '[ -z "$broker" ] || kill "$broker"; rm -rf "$dir"' EXIT
trap 'say "failed at line $LINENO: $BASH_COMMAND"' ERR
"$cargo_deb" --package queen-broker --no-build --profile dev --fast --compress-type xz --compress-system \
  --output "$dir/queen.deb"
dpkg-deb --raw-extract "$dir/queen.deb" "$root"

dpkg-deb --contents "$dir/queen.deb" | awk '/^-/ && !/\/docs\// { print $6, $1 }' | LC_ALL=C sort >"$dir/files"
diff - "$dir/files" <<'END'
./etc/queen/queen.env -rw-------
./usr/bin/queen -rwxr-xr-x
./usr/lib/systemd/system/queen.service -rw-r--r--
./usr/share/doc/queen/CHANGELOG.md -rw-r--r--
./usr/share/doc/queen/README.md -rw-r--r--
./usr/share/doc/queen/copyright -rw-r--r--
END
cmp docs/operations.md "$root/usr/share/doc/queen/docs/operations.md"

version=$("$root/usr/bin/queen" --version | cut -d' ' -f2)
grep -qx "Version: $version-1" "$root/DEBIAN/control"
grep -q "^## $version" "$root/usr/share/doc/queen/CHANGELOG.md"
grep -q '^Depends: .*libc6' "$root/DEBIAN/control"
# An upgrade must keep the operator's settings.
grep -qx /etc/queen/queen.env "$root/DEBIAN/conffiles"
grep -q 'adduser .* queen$' "$root/DEBIAN/postinst"
for script in postinst prerm postrm; do
  sh -n "$root/DEBIAN/$script"
  grep -q queen.service "$root/DEBIAN/$script"
done

sed "s|^ExecStart=|&$root/usr/bin/|" "$root/usr/lib/systemd/system/queen.service" >"$dir/queen.service"
systemd-analyze verify --recursive-errors=no "$dir/queen.service"

# `queen backup` cannot reach a socket in the unit's private /tmp.
grep -qx RuntimeDirectory=queen "$dir/queen.service"

"$root/usr/bin/queen" --help >"$dir/help"
for setting in $(sed -n 's/^#\([A-Z_]*\)=.*/\1/p' "$root/etc/queen/queen.env"); do
  grep -qw "$setting" "$dir/help"
done

touch "$dir/log"
env -i PORT=0 QUEEN_DURABLE=off QUEEN_PIN=off QUEEN_DATA_DIR="$dir/data" "$root/usr/bin/queen" 2>"$dir/log" &
broker=$!
for _ in {1..600}; do
  if grep -q dashboard= "$dir/log"; then break; fi
  sleep 0.1
done
cat "$dir/log"
curl --noproxy '*' -fsS -o /dev/null "$(sed -n 's/.*dashboard=//p' "$dir/log")readyz"
say "the package is complete"
