# shellcheck shell=bash disable=SC2034,SC2154 # shares its variables with the script that sources it
# Sourced after common.sh, with the emulator's listen flags as arguments. Starts the emulator and a node, imports the
# simulated devices, and writes a gateway's settings and certificate to `work`. The processes stop on exit.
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
start server server --config "$work/server.toml" --data-dir "$work/data" --listen 127.0.0.1:0 \
    --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0
server_pid=$!
until_done "a node starts" grep -q "the node serves" "$work/server.log"
BERTH_ENDPOINTS=$(address server clients)
export BERTH_ENDPOINTS BERTH_OUTPUT=json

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
"$BERTH_BINARY" apply -f "$work/topology.toml" >"$work/apply.log" 2>&1 || give_up "cannot apply the topology"
"$BERTH_BINARY" import "$work/devices.csv" >"$work/import.log" 2>&1 || give_up "cannot import the devices"

# Create a gateway certificate, as a private CA would.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj "/CN=gateway" \
    -addext "subjectAltName=DNS:localhost,DNS:gateway.example" -keyout "$work/gateway.key" -out "$work/gateway.pem" \
    2>"$work/openssl.log" || give_up "cannot create a certificate"
echo $key >"$work/app.key"
cat >"$work/gateway.toml" <<END
hosts = ["localhost", "gateway.example"]
[policies.app]
permissions = ["RegistryRead", "RegistryWrite", "ServiceConnect"]
primary_key = "file:$work/app.key"
$azure
END

connected() { # HUB: succeeds if all devices are connected to it
    "$BERTH_BINARY" emulator status | tr -d ' \n' | grep -q "\"connected\":$devices,[^}]*\"host\":\"$1\|\"host\":\"$1[^}]*\"connected\":$devices\b"
}
until_done "the devices are connected" connected hub-a
