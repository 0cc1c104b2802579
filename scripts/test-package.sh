#!/usr/bin/env bash
# Installs the Debian package into a root of its own, runs a node as its user, and removes the package:
# the data stay. The root is this machine's with a layer in memory above it, and has no network but its
# own loopback; nothing is left when this ends.
set -euo pipefail
cd "$(dirname "$0")/.."

# The files that `make package` or `make release` wrote stay.
release=$CARGO_TARGET_DIR/test-package
rm -rf "$release"
package=$(scripts/release.sh "$STRATA_BIN" "$release" | grep '\.deb$')
(
    cd "$release"
    checked=$(sha256sum --check ./*.sha256)
    [ "$(wc -l <<<"$checked")" = 2 ]
    tar -xzf ./*.tar.gz --strip-components 1
    [ "$(./strata --version)" = "$("$STRATA_BIN" --version)" ]
    grep -q '^==== librocksdb-sys ' NOTICES
    ls LICENSE docs/operating.md monitoring/alerts.yml >/dev/null
)
scripts/check-portable.sh "$release/strata"
# The check must notice the shared C++ runtime, which apt uses.
{ scripts/check-portable.sh /usr/bin/apt-get 2>&1 || true; } | grep 'libstdc++.so.6 .*GLIBCXX_' >/dev/null
# The page that messages of a damaged node name.
dpkg-deb --contents "$package" | grep docs/operating.md >/dev/null
dpkg-deb --info "$package" | sed -n 's/^ \(Version\|Depends\): /&/p'
(
    files=$(mktemp -d)
    trap 'rm -rf "$files"' EXIT
    dpkg-deb -x "$package" "$files"
    data_dir=$(sed -n 's/^DATA_DIR=//p' "$files/etc/default/strata")
    grep -qxF "RequiresMountsFor=$data_dir" "$files/lib/systemd/system/strata.service" ||
        { echo "the service does not wait for $data_dir to be mounted"; exit 1; }
    for file in monitoring/{alerts.yml,grafana.json}; do
        cmp "$file" "$files/usr/share/strata/$file"
        # The target of the links in docs/monitoring.md.
        cmp "$file" "$files/usr/share/doc/strata/$file"
    done
)
[ -z "${CI:-}" ] || scripts/test-tools.sh systemd-analyze
if command -v systemd-analyze >/dev/null; then
    unit=$(mktemp -d)
    dpkg-deb -x "$package" "$unit"
    # The program is not installed here.
    for name in strata{,-backup}.service; do
        sed "s|^ExecStart=|&$unit|; /^Documentation/d" "$unit/lib/systemd/system/$name" > "$unit/$name"
        # With pipefail, a failed verification would hide the match.
        { systemd-analyze verify "$unit/$name" 2>&1 || true; } | grep "$name" && exit 1
    done
    rm -rf "$unit"
else
    echo "package: the unit is not verified: that needs systemd-analyze" >&2
    [ -z "${CI:-}" ]
fi
if [ "$(id -u)" != 0 ] || ! unshare -mn true 2>/dev/null; then
    echo "package: made, and not installed: that needs root and namespaces" >&2
    [ -z "${CI:-}" ]
    exit
fi
exec unshare -mnpf --propagation private --kill-child bash -euo pipefail -s "$package" <<'INNER'
package=$1
top=$(mktemp -d)
make_root() {
    mount -t tmpfs -o size=2g tmpfs "$top" &&
        mkdir "$top/upper" "$top/work" "$top/root" &&
        mount -t overlay overlay -o "lowerdir=/,upperdir=$top/upper,workdir=$top/work" "$top/root" &&
        mount -t proc proc "$top/root/proc" &&
        mount --rbind /dev "$top/root/dev" &&
        ip link set lo up
}
if ! make_root; then
    echo "package: made, and not installed: this system has no root of its own for it" >&2
    [ -z "${CI:-}" ]
    exit
fi
cp "$package" "$top/root/strata.deb"
inside() { chroot "$top/root" "$@"; }
export DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin
inside dpkg --install /strata.deb
gone() {
    if inside test -e "$1"; then
        echo "$1 is left"
        exit 1
    fi
}
start() {
    # As the unit does.
    line=$(sed -n 's/^ExecStart=//p' "$top/root/lib/systemd/system/strata.service")
    chroot "$top/root" setpriv --reuid=strata --regid=strata --clear-groups \
        /bin/sh -c "set -a; . /etc/default/strata; exec $line" > "$top/log" 2>&1 &
    node=$!
    for _ in $(seq 300); do
        inside /usr/bin/strata kv get greeting >/dev/null 2>&1 && return
        [ $? != 1 ] || return 0
        sleep 0.1
    done
    cat "$top/log"
    exit 1
}
stop() {
    kill -TERM "$node"
    wait "$node"
}
hang_seconds=120
kv() { inside strata --timeout "$hang_seconds" kv "$@"; }
start
kv put greeting hello

gone /etc/systemd/system/multi-user.target.wants/strata-backup.service
owner=$(inside stat -c '%U %a' /etc/default/strata-backup)
[ "$owner" = "root 600" ] || { echo "the backup's secrets belong to $owner"; exit 1; }
# As the unit does: root reads the settings, and the user strata runs the command.
follow="set -a; . /etc/default/strata-backup; exec setpriv --reuid=strata --regid=strata --clear-groups \
    $(sed -n 's/^ExecStart=//p' "$top/root/lib/systemd/system/strata-backup.service")"
code=0
inside timeout "$hang_seconds" /bin/sh -c "$follow" || code=$?
[ "$code" = 2 ] || { echo "without a repository, the follower exits with $code and would be restarted"; exit 1; }
inside install -d -o strata /srv/backup
inside sed -i 's|^REPOSITORY=|&/srv/backup|; s|^FOLLOW_FLAGS=|&--once|' /etc/default/strata-backup
inside timeout "$hang_seconds" /bin/sh -c "$follow"
kv put greeting mistake
inside strata --timeout "$hang_seconds" backup restore /srv/backup --overwrite
stop
inside dpkg --remove strata
gone /usr/bin/strata
owner=$(inside stat -c '%U %a' /var/lib/strata)
[ "$owner" = "strata 700" ] || { echo "the data belong to $owner"; exit 1; }
inside test -e /var/lib/strata/FORMAT
inside dpkg --install /strata.deb
start
[ "$(kv get greeting)" = hello ]
chroot "$top/root" setpriv --reuid=strata --regid=strata --clear-groups /bin/sh -c "set -a; . /etc/default/strata
    JOIN=127.0.0.1:2379 NODE_ADDRESS=127.0.0.1:2380 DATA_DIR=/tmp/joined; exec $line" > "$top/joined.log" 2>&1 &
joined=$!
deadline=$((SECONDS + hang_seconds))
until inside strata --endpoints 127.0.0.1:2380 store show 2 2>/dev/null; do
    if ! kill -0 "$joined" || [ "$SECONDS" -ge "$deadline" ]; then
        cat "$top/joined.log"
        exit 1
    fi
    sleep 0.1
done
kill -TERM "$joined"
wait "$joined"
stop
inside dpkg --purge strata
inside test -e /var/lib/strata/FORMAT
gone /etc/strata/strata.toml
gone /etc/default/strata-backup
echo "package: installed, run as its user, removed; the data stayed"
INNER
