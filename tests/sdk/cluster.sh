# shellcheck shell=bash disable=SC2034,SC2154 # shares its variables with the script that sources it
# Sourced after common.sh, with the emulator's listen flags as arguments. Starts the emulator and a node, imports the
# simulated devices, and writes a gateway's settings and certificate to `work`. The processes stop on exit.
. "$here/emulator.sh" "$@"
start server server --config "$work/server.toml" --data-dir "$work/data" --listen 127.0.0.1:0 \
    --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0
server_pid=$!
until_done "a node starts" grep -q "the node serves" "$work/server.log"
BERTH_ENDPOINTS=$(address server clients)
export BERTH_ENDPOINTS BERTH_OUTPUT=json

"$BERTH_BINARY" apply -f "$work/topology.toml" >"$work/apply.log" 2>&1 || give_up "cannot apply the topology"
"$BERTH_BINARY" import "$work/devices.csv" >"$work/import.log" 2>&1 || give_up "cannot import the devices"

# Create a gateway certificate, as a private CA would.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj "/CN=gateway" \
    -addext "subjectAltName=DNS:localhost,DNS:gateway.example" -keyout "$work/gateway.key" -out "$work/gateway.pem" \
    2>"$work/openssl.log" || give_up "cannot create a certificate"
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
