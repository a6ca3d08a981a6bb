# shellcheck shell=sh
# Starts one service of Azurite, the Azure Storage emulator, on loopback until the script exits. Needs Node.js.
#
#   BERTH_AZURITE=DIRECTORY   where to install Azurite (default: the user's cache)

# Takes `blob` or `queue`, and exports BERTH_AZURITE_ADDRESS and BERTH_AZURITE_KEY for the account `berth`.
start_azurite() {
    version=3.35.0
    install=${BERTH_AZURITE:-${XDG_CACHE_HOME:-$HOME/.cache}/berth-azurite}
    if [ ! -e "$install/installed-$version" ]; then
        mkdir -p "$install"
        npm install --prefix "$install" --ignore-scripts --no-audit --no-fund --loglevel error "azurite@$version"
        touch "$install/installed-$version"
    fi

    log=$(mktemp)
    key=$(head -c 32 /dev/urandom | base64)
    AZURITE_ACCOUNTS="berth:$key" "$install/node_modules/.bin/azurite-$1" "--$1Host" 127.0.0.1 "--$1Port" 0 \
        --disableTelemetry --inMemoryPersistence --skipApiVersionCheck --silent >"$log" 2>&1 &
    azurite=$!
    trap 'kill "$azurite"; rm "$log"' EXIT
    trap 'exit 1' INT TERM
    for _ in $(seq 600); do
        address=$(sed -n 's|.*listens on http://||p' "$log")
        if [ -n "$address" ] || ! kill -0 "$azurite"; then break; fi
        sleep 0.2
    done
    [ -n "$address" ] || { cat "$log" && echo "Azurite did not start" && exit 1; }
    export BERTH_AZURITE_ADDRESS="$address" BERTH_AZURITE_KEY="$key"
}
