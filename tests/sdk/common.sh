# Sourced by the runners, with `here` set to this directory. Installs the SDKs once and locates the binary.
#
# BERTH_BINARY=PROGRAM     the binary to test (default: built by cargo)
# BERTH_SDKS=DIRECTORY     where to install the SDKs (default: berth-sdks in the user's cache)
sdks=${BERTH_SDKS:-${XDG_CACHE_HOME:-$HOME/.cache}/berth-sdks}
mkdir -p "$sdks"

install_python() {
    cmp -s "$here/python/requirements.txt" "$sdks/python/installed" && return
    python3 -m venv "$sdks/python" && "$sdks/python/bin/pip" install -q -r "$here/python/requirements.txt" &&
        cp "$here/python/requirements.txt" "$sdks/python/installed"
}

install_node() {
    cmp -s "$here/node/package.json" "$sdks/node/installed" && return
    mkdir -p "$sdks/node" && cp "$here/node/package.json" "$sdks/node/package.json" &&
        (cd "$sdks/node" && npm install --no-audit --no-fund --silent) && cp "$here/node/package.json" "$sdks/node/installed"
}

need_python() { install_python || { echo "the Python SDKs were not installed" && exit 2; }; }
need_node() { install_node || { echo "the Node SDKs were not installed" && exit 2; }; }

need_berth() {
    [ -z "${BERTH_BINARY:-}" ] || return
    # Build with the tests to reuse their compiled dependencies.
    cargo test -q --workspace --test commands --no-run --manifest-path "$here/../../Cargo.toml" || exit 2
    BERTH_BINARY=${CARGO_TARGET_DIR:-$here/../../target}/debug/berth
}

unset CURL_CA_BUNDLE
export PYTHONDONTWRITEBYTECODE=1
