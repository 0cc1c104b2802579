#!/usr/bin/env bash
# Makes a Debian package out of the built program, and prints its path. Needs dpkg-deb and binutils.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { printf 'package: %s\n' "$*" >&2; exit 1; }
for tool in dpkg-deb objdump strip; do
    command -v "$tool" >/dev/null || fail "$tool is missing; run: apt-get install dpkg binutils"
done
program=${STRATA_BIN:-$CARGO_TARGET_DIR/release/strata}
scripts/check-binary.sh "$program"

# Later commits have later versions.
number=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
commit=$(git log -1 --format=+%cd.%h --date=format:%Y%m%d%H%M 2>/dev/null || true)
version=$number$commit
architecture=$(dpkg --print-architecture)

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
put() { install -D -m "${3:-644}" "$1" "$root/$2"; }
put "$program" usr/bin/strata 755
# Names of functions stay, for backtraces.
strip --strip-debug "$root/usr/bin/strata"
put packaging/debian/strata.service lib/systemd/system/strata.service
put packaging/debian/start-node usr/lib/strata/start-node 755
put packaging/debian/default etc/default/strata
put packaging/debian/strata-backup.service lib/systemd/system/strata-backup.service
put packaging/debian/default-backup etc/default/strata-backup 600
put packaging/debian/needrestart.conf etc/needrestart/conf.d/strata.conf
put LICENSE usr/share/doc/strata/copyright
scripts/notices.sh > "$root/usr/share/doc/strata/NOTICES"
chmod 644 "$root/usr/share/doc/strata/NOTICES"
put CHANGELOG.md usr/share/doc/strata/changelog
gzip -9n "$root/usr/share/doc/strata/changelog"
# Messages name pages by their place in the repository, such as docs/operating.md.
for page in README.md CHANGELOG.md SECURITY.md docs/*.md docs/*.png docs/*/*.md examples/*/*.* examples/go/*/main.go; do
    put "$page" "usr/share/doc/strata/$page"
done
# Not under /usr/share/doc, which minimal systems exclude. The symlink keeps the manual's links working.
for file in monitoring/{alerts.yml,grafana.json}; do put "$file" "usr/share/strata/$file"; done
ln -s ../../strata/monitoring "$root/usr/share/doc/strata/monitoring"
install -d "$root/usr/share/man/man1"
put config/strata.toml etc/strata/strata.toml
"$program" man --dir "$root/usr/share/man/man1" >/dev/null
gzip -9n "$root"/usr/share/man/man1/*
"$program" completions bash > "$root/completions"
put "$root/completions" usr/share/bash-completion/completions/strata
"$program" completions zsh > "$root/completions"
put "$root/completions" usr/share/zsh/vendor-completions/_strata
"$program" completions fish > "$root/completions"
put "$root/completions" usr/share/fish/vendor_completions.d/strata.fish
rm "$root/completions"

# The binary contains the C++ runtime, and needs the C library of the newest function that it calls.
glibc=$(objdump -T "$program" | grep -o 'GLIBC_[0-9.]*' | sort -Vu | tail -n 1 | cut -d_ -f2)
needs="adduser, libc6 (>= $glibc), libgcc-s1"
install -d "$root/DEBIAN"
install -m 755 packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN/"
printf '%s\n' /etc/default/strata{,-backup} /etc/strata/strata.toml /etc/needrestart/conf.d/strata.conf > "$root/DEBIAN/conffiles"
cat > "$root/DEBIAN/control" <<END
Package: strata
Version: $version
Architecture: $architecture
Maintainer: The StrataKV developers <strata@localhost>
Section: database
Priority: optional
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f1)
Depends: $needs
Recommends: ca-certificates
Description: TiKV-compatible distributed key-value store
 A replicated, strongly consistent key-value store in a single binary. It works
 with the official TiKV clients and needs no separate placement driver.
END
folder=${PACKAGE_DIR:-$CARGO_TARGET_DIR}
mkdir -p "$folder"
package=$folder/strata_${version}_$architecture.deb
rm -f "$folder"/strata_*.deb
dpkg-deb --root-owner-group -Zxz -z1 --build "$root" "$package" >/dev/null
echo "$package"
