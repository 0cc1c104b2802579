#!/usr/bin/env bash
# Installs the named test tools if they are missing, and fails if it cannot. Of Go, Java with Maven, and
# Python, it only checks the version.
#
#   scripts/test-tools.sh nextest|chromium|clang-tidy-22|promtool|go|java|python3|python3.11|urllib3|minio|haproxy|nginx|openapi-generator|actionlint|cargo-deny|systemd-analyze|llvm-profdata...
set -euo pipefail

cache=${STRATA_CACHE:-$HOME/.cache/strata}
nextest_version=0.9.132
deny_version=0.19.0
semver_checks_version=0.52.0
actionlint_version=1.7.12
urllib3_version=2.8.1
flit_version=4.2.0
schemathesis_version=4.32.5
openapi_generator_version=7.27.0
minio_version=2025.01.20.14.49.07
mkdir -p "$cache/bin"
# A cache may hold an old Go, which would hide the user's.
rm -f "$cache/bin/go"
PATH=$cache/bin:$PATH
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -n)

has() { command -v "$1" >/dev/null; }
apt_update() { "${as_root[@]}" apt-get update -qq </dev/null || true; }
apt_install() {
    echo "test tools: installing $*" >&2
    apt_update
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends "$@" </dev/null >/dev/null
}

# A prebuilt one if possible: compiling it takes longer than running the tests.
install_nextest() {
    echo "test tools: installing cargo-nextest" >&2
    if from_conda cargo-nextest "$nextest_version"; then return; fi
    local platform=linux
    [ "$(uname -m)" != aarch64 ] || platform=linux-arm
    if curl -fsSL --max-time 300 "https://get.nexte.st/$nextest_version/$platform" | tar -xz -C "$scratch"; then
        mv "$scratch/cargo-nextest" "$cache/bin/"
    else
        from_cargo cargo-nextest "$nextest_version"
    fi
}

#   require NAME VERSION COMMAND...
#
# Fails unless the first number that the command prints is at least VERSION.
require() {
    local have
    have=$("${@:3}" 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)*' | sed -n 1p) || true
    printf '%s\n' "$2" "$have" | sort -CV && return
    echo "test tools: install $1 $2 or later; found: ${have:-none}" >&2
    exit 1
}

# The format of profiles changes with LLVM's version, so the tool must have that of the Rust compiler.
link_profdata() {
    local file
    for file in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$1" llvm-profdata; do
        file=$(command -v "$file") && [[ $("$file" --version 2>&1) = *"LLVM version $1."* ]] || continue
        [ "$file" -ef "$cache/bin/llvm-profdata" ] || ln -sf "$file" "$cache/bin/llvm-profdata"
        return 0
    done
    return 1
}
install_profdata() {
    local version
    version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    if link_profdata "$version"; then return; fi
    if has rustup && rustup component add llvm-tools && link_profdata "$version"; then return; fi
    echo "test tools: install llvm-profdata of LLVM $version: rustup component add llvm-tools" >&2
    exit 1
}

# Installing Debian's package would start a Prometheus server.
install_promtool() {
    apt_update
    (cd "$scratch" && apt-get download -qq prometheus </dev/null && dpkg-deb -x prometheus_*.deb .)
    mv "$scratch/usr/bin/promtool" "$cache/bin/"
}

# Installing Debian's package would start a service, so only its libraries are installed.
install_proxy() {
    local libraries
    apt_update
    mapfile -t libraries < <(LC_ALL=C apt-cache depends "$1" | awk '$1 == "Depends:" && $2 ~ /^lib/ { print $2 }')
    apt_install --no-upgrade "${libraries[@]}"
    (cd "$scratch" && apt-get download -qq "$1" </dev/null && dpkg-deb -x "$1"_*.deb .)
    mv "$scratch/usr/sbin/$1" "$cache/bin/"
}

# Needs the tool `java`. Also installs openapi-python, which has the libraries of a generated client.
install_openapi_generator() {
    local dir=$cache/openapi-generator-$openapi_generator_version
    local jar=$dir/openapi-generator-cli-$openapi_generator_version.jar
    if [ ! -f "$jar" ]; then
        echo "test tools: installing openapi-generator" >&2
        python3 -m venv --clear "$dir"
        "$dir/bin/pip" install --quiet --disable-pip-version-check pydantic==2.14.4 python-dateutil==4.0.0 urllib3==2.8.1
        (cd "$scratch" && mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy \
            "-Dartifact=org.openapitools:openapi-generator-cli:$openapi_generator_version" "-DoutputDirectory=$dir")
    fi
    printf '#!/usr/bin/env bash\nexec java -jar %q "$@"\n' "$jar" >"$cache/bin/openapi-generator"
    printf '#!/usr/bin/env bash\nexec %q "$@"\n' "$dir/bin/python" >"$cache/bin/openapi-python"
    chmod +x "$cache"/bin/openapi-{generator,python}
}

# The library of clients/python, and wheels with which that package installs without a network.
install_urllib3() {
    local dir=$cache/python-client wanted=("urllib3==$urllib3_version" "flit_core==$flit_version")
    local pip=("$scratch/venv/bin/pip" --quiet --disable-pip-version-check)
    [ "$(cat "$dir/VERSIONS" 2>/dev/null)" != "${wanted[*]}" ] || return 0
    echo "test tools: installing urllib3" >&2
    rm -rf "$dir"
    python3 -m venv "$scratch/venv"
    "${pip[@]}" download --dest "$dir/wheels" "${wanted[@]}"
    "${pip[@]}" install --no-index --find-links "$dir/wheels" --target "$dir/lib" urllib3
    echo "${wanted[*]}" >"$dir/VERSIONS"
}

install_schemathesis() {
    local venv=$cache/schemathesis-$schemathesis_version
    if [ ! -x "$venv/bin/schemathesis" ]; then
        echo "test tools: installing schemathesis" >&2
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet --disable-pip-version-check "schemathesis==$schemathesis_version"
    fi
    ln -sf "$venv/bin/schemathesis" "$cache/bin/"
}

# Debian has no package. Without a conda client, the tests that need MinIO are skipped, or fail in CI.
install_minio() {
    local client prefix=$cache/minio-$minio_version
    if [ ! -x "$prefix/bin/minio" ]; then
        if ! client=$(command -v micromamba || command -v mamba || command -v conda); then
            echo "test tools: MinIO comes from conda-forge: install micromamba to run the S3 tests" >&2
            [ -z "${CI:-}" ]
            return
        fi
        echo "test tools: installing MinIO" >&2
        "$client" create -qy -p "$prefix" --override-channels -c conda-forge "minio-server=$minio_version" </dev/null
    fi
    ln -sf "$prefix/bin/minio" "$cache/bin/"
}

# Installs a version of a tool from conda-forge, if micromamba is available.
from_conda() {
    has micromamba && micromamba create -qy -p "$cache/$1" -c conda-forge "$1=$2" && ln -sf "$cache/$1/bin/$1" "$cache/bin/"
}
from_cargo() {
    CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug --root "$cache" --target-dir "$scratch" \
        --config 'profile.dev.package."*".opt-level=0' "$1@$2"
}

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
for tool; do
    case $tool in
    nextest) has cargo-nextest || install_nextest ;;
    promtool) has promtool || install_promtool ;;
    cargo-deny) has "$tool" || from_conda "$tool" "$deny_version" || from_cargo "$tool" "$deny_version" ;;
    cargo-semver-checks) [[ $("$tool" --version 2>&1) = *" $semver_checks_version" ]] || from_cargo "$tool" "$semver_checks_version" ;;
    actionlint)
        has "$tool" || from_conda "$tool" "$actionlint_version" ||
            GOBIN=$cache/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$actionlint_version"
        ;;
    haproxy | nginx) "$tool" -v &>/dev/null || install_proxy "$tool" ;;
    openapi-generator) install_openapi_generator ;;
    urllib3) install_urllib3 ;;
    schemathesis) install_schemathesis ;;
    llvm-profdata) install_profdata ;;
    minio) install_minio ;;
    go) require Go 1.27 go version ;;
    python3) require Python 3.15 python3 --version ;;
    python3.11) /usr/bin/python3.11 -c 'import ensurepip' 2>/dev/null || apt_install python3.11-venv ;;
    java)
        require Java 25 javac --version
        require Maven 3.10 mvn --batch-mode --version
        ;;
    systemd-analyze) has systemd-analyze || apt_install systemd ;;
    *) has "$tool" || apt_install "$tool" ;;
    esac
done
