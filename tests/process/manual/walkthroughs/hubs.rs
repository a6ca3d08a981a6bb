//! Runs the steps of docs/hubs.md, in which `prod-4` replaces `prod-1`. Also needs OpenSSL.

use super::{blocks, load_fleet, read_page, run};

const REPLACE: &str = "Replace one hub of a spread group";
const DELETE: &str = "Delete an emptied hub";
/// The page's placeholders. A name precedes the shorter names that it contains.
const VALUES: [(&str, &str); 9] = [
    ("DPS_HOST", "$dps"),
    ("OTHER_HOSTS", "prod-2.azure-devices.net prod-3.azure-devices.net"),
    ("NEW_HOST", "prod-4.azure-devices.net"),
    ("NEW", "prod-4"),
    ("OLD", "prod-1"),
    ("GROUP", "meters"),
    ("METHOD", "reprovision"),
    ("COUNT", "1"),
    (" N", " 1"),
];

#[test]
fn replacement_moves_only_the_devices_of_the_old_hub() {
    let [add, point, start, complete, spread] = steps(REPLACE);
    run_on_fleet(&format!(
        "{SPREAD_GROUP}
        {add}
        {point}
        {start} {INTERRUPT}
        {complete}
        {spread}
        wait_for migration_has '.phase == \"COMPLETED\" and .outcomes.straggler == 1'
        hubs_have devices 1,1,1,3
        lookups_match_dps $meters sleeper other-2 other-3
        [ $(group_hubs) = prod-2,prod-3,prod-4 ]

        register sleeper
        wait_for old_hub_is_empty
        wait_for lookups_match_dps sleeper"
    ));
}

#[test]
fn replacement_can_be_rolled_back() {
    let [add, point, start, _, _] = steps(REPLACE);
    let roll_back = inline_command("berth migrate rollback");
    let uncordon = inline_command("berth hub uncordon OLD");
    run_on_fleet(&format!(
        "{SPREAD_GROUP}
        {add}
        {point}
        {start} {INTERRUPT}
        {roll_back} >advice 2>&1
        eval \"$(tail -n 1 advice)\"
        wait_for migration_has '.phase == \"ROLLED_BACK\"'
        {uncordon}
        wait_for hubs_have connected 3,0,0,0
        hubs_have devices 4,1,1,0
        lookups_match_dps $meters sleeper other-2 other-3"
    ));
}

#[test]
fn queries_work_after_an_emptied_hub_is_deleted() {
    let [check, offline, delete, doctor] = steps(DELETE);
    let output = run_on_fleet(&format!(
        "{EMPTIED_HUB}
        {check}
        {offline}
        link_hubs 2 3 4
        {delete}
        {doctor}
        berth emulator outage prod-1.azure-devices.net on
        wait_for query_finds_all_meters
        lookups_match_dps $meters"
    ));
    assert!(output.contains("No drift is recorded"), "{output}");
    assert!(output.contains("hub prod-1.azure-devices.net: deleted"), "{output}");
}

#[test]
fn queries_recover_if_the_hub_was_deleted_in_azure_first() {
    let [_, offline, delete, doctor] = steps(DELETE);
    run_on_fleet(&format!(
        "{EMPTIED_HUB}
        berth emulator outage prod-1.azure-devices.net on
        if query_finds_all_meters; then exit 1; fi
        {offline}
        wait_for query_finds_all_meters
        link_hubs 2 3 4
        {delete}
        {doctor}
        lookups_match_dps $meters"
    ));
}

/// Returns the commands of each step of a section that has any.
fn steps<const N: usize>(heading: &str) -> [String; N] {
    let page = read_page("hubs.md");
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let commands: Vec<String> = blocks(section).iter().map(|block| fill_in(block.trim())).collect();
    commands.try_into().unwrap()
}

fn inline_command(start: &str) -> String {
    let page = read_page("hubs.md");
    fill_in(page.split('`').find(|text| text.starts_with(start)).unwrap())
}

fn fill_in(command: &str) -> String {
    VALUES.into_iter().fold(command.to_owned(), |text, (name, value)| text.replace(name, value))
}

/// Runs a script after the rehearsal of the fleet page has loaded three connected devices on `prod-1`.
fn run_on_fleet(script: &str) -> String {
    let load = load_fleet().replace("connected=20", "connected=3");
    run(&format!("{FOUR_HUBS}{load}{FUNCTIONS}{script}\nkill $SERVER $EMULATOR ${{gateway:-}} && wait\n"))
}

const FOUR_HUBS: &str = r#"
sed -i -e 's/^devices = 20$/devices = 3\nenrollment_group = "meters"/' \
    -e '/^hubs = /s/]$/, { host = "prod-3.azure-devices.net" }, { host = "prod-4.azure-devices.net" }]/' deploy/emulated/fleet.toml
second_hub=$(grep -C 1 '^host = "prod-2' deploy/emulated/fleet.toml)
for hub in prod-3 prod-4; do echo "$second_hub" | sed "s/prod-2/$hub/"; done >>deploy/emulated/fleet.toml
printf '[[bearers]]\ntoken = "owner"\n' >>deploy/emulated/fleet.toml
"#;

/// Spreads the group over three hubs, and prepares the fourth. The three added devices never connect.
const SPREAD_GROUP: &str = r"
link_hubs 1 2 3
berth apply -f topology.toml
berth hub delete prod-4
register sleeper
wait_for hubs_have devices 4,0,0,0
set_group static prod-2.azure-devices.net
register other-2
wait_for hubs_have devices 4,1,0,0
set_group static prod-3.azure-devices.net
register other-3
wait_for hubs_have devices 4,1,1,0
set_group hashed prod-1.azure-devices.net prod-2.azure-devices.net prod-3.azure-devices.net
link_hubs 1 2 3 4
";

/// Follows `berth migrate run`, and interrupts it when the connected devices have moved.
const INTERRUPT: &str = r"& move=$!
wait_for migration_has '.progress.confirmed == 3 and .members.instructed == 1'
wait_for hubs_have connected 0,0,0,3
kill $move
wait $move || true
";

/// Empties the first hub, and starts a gateway.
const EMPTIED_HUB: &str = r#"
set_group static prod-4.azure-devices.net
berth migrate run --from prod-1 --to prod-4 --cordon-source --nudge reprovision
berth migrate complete 1
wait_for migration_has '.phase == "COMPLETED"'
hubs_have devices 0,0,0,3
cp -r ../deploy/emulated/keys .
sed '/azure-devices.net/d' ../deploy/emulated/gateway.toml >gateway.toml
echo '"*" = "managed-identity"' >>gateway.toml
berth gateway --config gateway.toml >gateway.log 2>&1 & gateway=$!
wait_for query_finds_all_meters
"#;

const FUNCTIONS: &str = r#"
dps=example-dps.azure-devices-provisioning.net
meters='meter-000000 meter-000001 meter-000002'

wait_for() {
    echo "waiting for $*"
    until "$@"; do sleep 0.5; done
}
request() { curl -fsS -H 'Content-Type: application/json' "$@"; }
call_dps() {
    url="http://127.0.0.1:8080/$1?api-version=2021-10-01"
    shift
    request -H "Host: $dps" -H 'Authorization: Bearer owner' "$url" "$@"
}
group_keys() { call_dps enrollmentGroups/meters/attestationmechanism -X POST; }
group_hubs() { call_dps enrollmentGroups/meters | jq -r '.iotHubs | map(split(".")[0]) | join(",")'; }
set_group() {
    policy=$1
    shift
    group=$(call_dps enrollmentGroups/meters | jq --argjson keys "$(group_keys)" --arg policy "$policy" --arg hubs "$*" \
        '.attestation = $keys | .allocationPolicy = $policy | .iotHubs = ($hubs | split(" "))')
    call_dps enrollmentGroups/meters -X PUT -H 'If-Match: *' -d "$group" -o /dev/null
}
az() { set_group $(echo "$*" | sed -E 's/.*--iot-hubs (.*) --allocation-policy ([a-z]+).*/\2 \1/'); }

# Links the hubs with these numbers in Resource Manager, and writes a topology file that has only them.
link_hubs() {
    hubs=$(jq -nc --arg numbers "$*" '$numbers | split(" ") | map("prod-\(.).azure-devices.net")')
    echo "$hubs" | jq --arg host $dps '{command: "resource", $host, resource: {properties: {iotHubs: map({name: .})}}}' |
        request -d @- -o /dev/null http://127.0.0.1:8080/_emulator/commands
    printf '[[hubs]]\nname = "prod-%s.azure-devices.net"\nstamp = "rg-iot"\ntier = "S1"\nunits = 1\n' "$@" >topology.toml
    printf '[[scopes]]\nname = "0ne00112233"\nlinked_hubs = %s\n' "$hubs" >>topology.toml
}

# Signs stdin. The key and the signature are in Base64.
sign() { openssl dgst -sha256 -binary -mac HMAC -macopt "hexkey:$(echo "$1" | base64 -d | od -An -v -tx1 | tr -d ' \n')" | base64; }
register() {
    key=$(printf %s "$1" | sign "$(group_keys | jq -r .symmetricKey.primaryKey)")
    resource=0ne00112233%2Fregistrations%2F$1
    signature=$(printf '%s\n4102444800' "$resource" | sign "$key" | jq -Rr @uri)
    request -X PUT -H 'Host: global.azure-devices-provisioning.net' -d "{\"registrationId\": \"$1\"}" -o /dev/null \
        -H "Authorization: SharedAccessSignature sr=$resource&sig=$signature&se=4102444800&skn=registration" \
        "http://127.0.0.1:8080/0ne00112233/registrations/$1/register?api-version=2021-06-01"
}

hubs_have() { [ "$(berth emulator status --json | jq -c "[.hubs[].$1]")" = "[$2]" ]; }
old_hub_is_empty() { [ "$(berth emulator status --json | jq '.hubs[0].devices')" = 0 ]; }
migration_has() { [ "$(berth migrate status 1 --json | jq "$1")" = true ]; }
lookups_match_dps() {
    for device; do
        hub=$(call_dps "registrations/$device" | jq -re .assignedHub) || return 1
        [ "$(berth lookup "$device" --json | jq -r .hub)" = "$hub" ] || return 1
    done
}
query_finds_all_meters() {
    found=$(request -H "Authorization: $(berth gateway token --config gateway.toml)" -H 'berth-timeout-ms: 5000' \
        -d '{"query": "SELECT * FROM devices"}' 'http://127.0.0.1:7443/devices/query?api-version=2021-04-12' |
        jq -r 'map(.deviceId) | sort | join(" ")')
    [ "$found" = "$meters" ]
}
"#;
