#!/usr/bin/env bash
# Builds the release artifacts for this machine's architecture: a tarball, the Debian package, a
# package for each library, and SHA256SUMS. tests/package.sh checks them.
#
#   bash packaging/release.sh [--broker PATH] [--out DIRECTORY]
#
#   --broker PATH     broker executable to package (default: the tuned build of packaging/build.sh)
#   --out DIRECTORY   output directory (default: target/packages)
set -euo pipefail
umask 022
source "$(dirname "${BASH_SOURCE[0]}")/../tuning/prerequisites.sh"

usage() {
  sed -n '2,/^set /s/^# \?//p' "$checkout/packaging/release.sh"
}

fail() {
  say "$*"
  exit 1
}

broker=
out=$target_dir/packages
while [ $# -gt 0 ]; do
  case $1 in
    --broker) broker=$(realpath -e "${2:?--broker needs a path}") ;;
    --out) out=$(realpath -m "${2:?--out needs a directory}") ;;
    -h | --help) usage && exit 0 ;;
    *) usage >&2 && exit 2 ;;
  esac
  shift 2
done
cd "$checkout"

require_rust
require_programs strip:binutils objdump:binutils dpkg-deb:dpkg python3
require_node
python3 -m pip --version >/dev/null 2>&1 || apt_install python3-pip
[ -n "$broker" ] || broker=$(bash packaging/build.sh)

version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
[ "$("$broker" --version | cut -d' ' -f2)" = "$version" ] || fail "$broker is not version $version; rebuild it"
debian_architecture=$(dpkg --print-architecture)
tarball=queen-$version-linux-$(uname -m)
deb=queen_$version-1_$debian_architecture.deb
libraries=("queen_rpc-$version-py3-none-any.whl" "queen-rpc-$version.tgz" "queen-rpc-rust-$version.tar")

stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir -p "$out"
strip -o "$stage/queen" "$broker"
# The dynamic loader needs every symbol version that the executable refers to.
glibc=$(objdump --private-headers "$stage/queen" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)

build_tarball() {
  local dir=$stage/$tarball
  install -D -m 755 "$stage/queen" "$dir/queen"
  cp -r CHANGELOG.md LICENSE README.md SECURITY.md docs tuning "$dir"
  cat >"$dir/INSTALL.txt" <<END
queen $version needs Linux on $(uname -m) with glibc $glibc or later.
Run ./queen, or copy it to a directory on your PATH. See docs/operations/deployment.md for more.
END
  tar --create --gzip --file "$out/$tarball.tar.gz" --directory "$stage" \
    --sort=name --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX "$tarball"
}

build_deb() {
  local dir=$stage/deb
  local docs=$dir/usr/share/doc/queen
  install -D -m 755 "$stage/queen" "$dir/usr/bin/queen"
  install -D -m 600 -t "$dir/etc/queen" packaging/debian/queen.env
  install -D -m 644 -t "$dir/usr/lib/systemd/system" tuning/queen.service
  install -D -m 644 LICENSE "$docs/copyright"
  cp -r --no-preserve=mode CHANGELOG.md README.md SECURITY.md docs "$docs"
  install -D -m 755 -t "$dir/DEBIAN" packaging/debian/{postinst,prerm,postrm}
  echo /etc/queen/queen.env >"$dir/DEBIAN/conffiles"
  (cd "$dir" && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
  cat >"$dir/DEBIAN/control" <<END
Package: queen
Version: $version-1
Architecture: $debian_architecture
Maintainer: The queen maintainers
Installed-Size: $(du -sk "$dir" | cut -f1)
Depends: libc6 (>= $glibc), libgcc-s1, adduser, procps
Recommends: postgresql, ca-certificates
Section: net
Priority: optional
Description: message broker with ephemeral and durable queues
 Includes the broker, its command-line client and a systemd service.
END
  dpkg-deb --root-owner-group -Zgzip -z6 --build "$dir" "$out/$deb" >/dev/null
}

# Packages copies of the libraries, because each tool includes only files in its own directory.
build_libraries() {
  local language
  for language in python javascript rust; do
    cp -r "clients/$language" "$stage"
    cp LICENSE "$stage/$language"
  done
  python3 -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$stage" "$stage/python"
  # npm installs from git only if the manifest is in the root. This package has only the library's folder.
  sed 's|clients/javascript/||g' package.json >"$stage/javascript/package.json"
  (cd "$stage" && npm pack --loglevel=error ./javascript >/dev/null)
  # `cargo package` would leave out the two crates in its folder, which are in no registry.
  local rust_version
  rust_version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$stage/rust/Cargo.toml")
  tar -cf "$stage/queen-rpc-rust-$rust_version.tar" --owner=0 --group=0 -C "$stage" \
    --transform "s/^rust/queen-rpc-$rust_version/" rust
  (cd "$stage" && cp "${libraries[@]}" "$out") || fail "each library in clients/ must have version $version"
}

build_tarball
build_deb
build_libraries
(cd "$out" && sha256sum "$tarball.tar.gz" "$deb" "${libraries[@]}" | tee SHA256SUMS)
say "the artifacts are in $out; the broker needs glibc $glibc or later"
