# Sourced by the runners, with `here` set to this directory. Installs the SDKs once and locates the binary.
#
# BERTH_BINARY=PROGRAM     the binary to test (default: built by cargo)
# BERTH_SDKS=DIRECTORY     where to install the SDKs (default: berth-sdks in the user's cache)
sdks=${BERTH_SDKS:-${XDG_CACHE_HOME:-$HOME/.cache}/berth-sdks}
mkdir -p "$sdks"

# Two stages of CI can need the same packages at once. Without the lock, each would delete the other's files.
install_python() ( # MANIFEST_FOLDER TARGET
    exec 9>"$2.lock" && flock 9
    cmp -s "$1/requirements.txt" "$2/installed" && return
    python3 -m venv "$2" && "$2/bin/pip" install -q -r "$1/requirements.txt" &&
        cp "$1/requirements.txt" "$2/installed"
)

install_node() ( # MANIFEST_FOLDER TARGET
    exec 9>"$2.lock" && flock 9
    cmp -s "$1/package.json" "$2/installed" && return
    mkdir -p "$2" && cp "$1/package.json" "$2/package.json" &&
        (cd "$2" && npm install --no-audit --no-fund --silent) && cp "$1/package.json" "$2/installed"
)

need_tool() { # PROGRAM CONDA_PACKAGE
    command -v "$1" >/dev/null && return
    [ -x "$sdks/$1/bin/$1" ] || micromamba create -y -q -p "$sdks/$1" -c conda-forge "$2" ||
        { echo "cannot install $1; put it or micromamba on PATH" >&2 && exit 2; }
    PATH=$PATH:$sdks/$1/bin
}

need_crate() { # PROGRAM
    PATH=$PATH:$sdks/crates/bin
    command -v "$1" >/dev/null || cargo install --quiet --locked --debug --root "$sdks/crates" "$1"
}

need_dotnet() {
    export DOTNET_CLI_TELEMETRY_OPTOUT=1 DOTNET_NOLOGO=1 DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE=1 DOTNET_GENERATE_ASPNET_CERTIFICATE=false
    dotnet --list-sdks 2>/dev/null | grep '^10\.' >/dev/null && return
    [ -x "$sdks/dotnet/lib/dotnet/dotnet" ] ||
        micromamba create -y -q -p "$sdks/dotnet" --override-channels -c conda-forge dotnet-sdk=10 ||
        { echo "cannot install the .NET 10 SDK; put dotnet or micromamba on PATH" >&2 && exit 2; }
    PATH=$sdks/dotnet/lib/dotnet:$PATH
}

need_python() { install_python "$here/python" "$sdks/python" || { echo "the Python SDKs were not installed" && exit 2; }; }
need_node() { install_node "$here/node" "$sdks/node" || { echo "the Node SDKs were not installed" && exit 2; }; }

need_berth() {
    [ -z "${BERTH_BINARY:-}" ] || return
    cargo build -q --manifest-path "$here/../../Cargo.toml" || exit 2
    BERTH_BINARY=${CARGO_TARGET_DIR:-$here/../../target}/debug/berth
}

unset CURL_CA_BUNDLE
export PYTHONDONTWRITEBYTECODE=1
