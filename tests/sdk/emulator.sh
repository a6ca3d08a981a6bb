# shellcheck shell=bash disable=SC2034,SC2154 # shares its variables with the script that sources it
# Sourced after common.sh, with the emulator's listen flags as arguments. Starts the emulator, and writes a node's
# settings, the topology and the list of simulated devices to `work`. The processes stop on exit.
work=$(mktemp -d)
started=()
trap 'for one in "${started[@]}"; do kill "$one" 2>/dev/null; done; rm -rf "$work"' EXIT

key=AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=
hubs="hub-a hub-b hub-c"
scope=0ne00000001
dps="dps-a.azure-devices-provisioning.net"
devices=12
# Timeout for every wait, in seconds.
wait_seconds=60

give_up() {
    echo "  FAILED $1"
    tail -n 20 "$work"/*.log
    echo "0 passed, 1 failed"
    exit 1
}

# Retries a command until it succeeds. The first argument describes the wait.
until_done() {
    what=$1
    shift
    for _ in $(seq $((wait_seconds * 5))); do
        "$@" && return
        sleep 0.2
    done
    give_up "timed out waiting until $what"
}

# Reads a named address from a program's startup log.
address() { sed -n "s/.*\"$2\":\"\([^\"]*\)\".*/\1/p" "$work/$1.log" | head -n 1; }
listens() { [ -n "$(address "$1" "$2")" ]; }

start() {
    name=$1
    shift
    "$BERTH_BINARY" "$@" >"$work/$name.log" 2>&1 &
    started+=($!)
}

start emulator emulator --config "$here/gateway.toml" "$@" --listen-http 127.0.0.1:0 \
    --ca-file "$work/azure.pem" --output jsonl
until_done "the emulator starts" listens emulator https
BERTH_EMULATOR_CONTROL=$(address emulator http)
export BERTH_EMULATOR_CONTROL

credentials=
for hub in $hubs; do
    echo "HostName=$hub.azure-devices.net;SharedAccessKeyName=iothubowner;SharedAccessKey=$key" >"$work/$hub"
    credentials="$credentials\"$hub.azure-devices.net\" = \"file:$work/$hub\", "
done
echo "HostName=$dps;SharedAccessKeyName=provisioningserviceowner;SharedAccessKey=$key" >"$work/dps"
azure="[azure]
authority_file = \"$work/azure.pem\"
all_at = \"$(address emulator https)\"
hub_credentials = { ${credentials%, } }"
printf '%s\nquota_factor = 100\n' "$azure" >"$work/server.toml"
echo $key >"$work/app.key"

{
    echo '[[stamps]]
name = "s"'
    for hub in $hubs; do
        printf '[[hubs]]\nname = "%s.azure-devices.net"\nstamp = "s"\n' "$hub"
    done
    printf '[[scopes]]\nname = "%s"\nservice_host = "%s"\ncredential_ref = "file:%s"\n' "$scope" "$dps" "$work/dps"
    echo 'linked_hubs = ["hub-a.azure-devices.net", "hub-b.azure-devices.net", "hub-c.azure-devices.net"]'
} >"$work/topology.toml"
{
    echo "device_id,hub,scope"
    for no in $(seq 0 $((devices - 1))); do printf 'unit-%06d,hub-a.azure-devices.net,%s\n' "$no" "$scope"; done
} >"$work/devices.csv"
