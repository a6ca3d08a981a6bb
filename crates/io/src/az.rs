//! The commands of the Azure CLI that Berth prints. `.ci/run az` runs each of them.
//!
//! Each function takes host names. A command that calls a hub or DPS signs in with Entra ID, because the data roles
//! cannot list keys. It also keeps the host name where `az` accepts one, because a resource name needs the Reader role.

use crate::shell::{operands, option};

const LOGIN: &str = "--auth-type login";
pub const LIST_HUBS: &str = "az iot hub list --query '[].properties.hostName'";

/// Follows each command that writes a DPS instance. `az` sends the whole resource, without the fields that it does not know.
pub const DPS_CAUTION: &str =
    "if DPS has keys turned off, or links a hub by identity, use the portal: `az` can reset both";
/// Follows advice to link a classic host. Newer versions link the device host by default, which old firmware may not reach.
pub const CLASSIC_LINK_CAUTION: &str =
    "from version 0.31 of az's IoT extension, `--hostname-type classic` keeps the classic host";
/// Follows advice to link a device host. Older versions can link only the classic host.
pub const DEVICE_LINK_CAUTION: &str = "use version 0.31 or later of az's IoT extension, and add `--hostname-type device` to keep the device host";
/// Follows [`set_allocation`].
pub const NAMESPACE_CAUTION: &str = "in a Device Registry namespace, `az` cannot change a link, so use the allocation hook or each enrollment's hub list";
/// Follows [`copy_configurations`].
pub const COPY_CAUTION: &str =
    "it copies all configurations, which then also apply to the target's own devices";

/// Formats a flag with the resource name of a host.
fn named(flag: &str, host: &str) -> String {
    option(flag, host.split('.').next().unwrap_or(host))
}

/// Sets the hubs of an enrollment group. `links` must have the spelling of DPS's own links.
pub fn set_group_hubs(dps: &str, group: &str, links: &[&str], policy: &str) -> String {
    format!(
        "az iot dps enrollment-group update {} {} --iot-hubs {} {} {LOGIN} --output none",
        option("--dps-name", dps),
        option("--enrollment-id", group),
        operands(links),
        option("--allocation-policy", policy),
    )
}

pub fn list_links(dps: &str) -> String {
    format!(
        "az iot dps show {} --query 'properties.[idScope, allocationPolicy, iotHubs[].name]'",
        named("-n", dps)
    )
}

pub fn create_link(dps: &str, hub: &str) -> String {
    format!("az iot dps linked-hub create {} {}", named("--dps-name", dps), named("--hub-name", hub))
}

/// Makes DPS assign devices through a link, or stop doing so.
pub fn set_allocation(dps: &str, link: &str, allocates: bool) -> String {
    let link = option("--linked-hub", link);
    format!(
        "az iot dps linked-hub update {} {link} --apply-allocation-policy {allocates}",
        named("--dps-name", dps)
    )
}

pub fn disable_identity(hub: &str, device: &str) -> String {
    let device = option("--device-id", device);
    format!(
        "az iot hub device-identity update {} {device} --status disabled {LOGIN}",
        option("--hub-name", hub)
    )
}

pub fn disable_enrollment(dps: &str, registration: &str) -> String {
    let (dps, id) = (option("--dps-name", dps), option("--enrollment-id", registration));
    format!("az iot dps enrollment update {dps} {id} --provisioning-status disabled {LOGIN} --output none")
}

/// Bars a member of a group with a disabled enrollment of its own.
pub fn block_registration(dps: &str, registration: &str) -> String {
    let (dps, id) = (option("--dps-name", dps), option("--enrollment-id", registration));
    format!(
        "az iot dps enrollment create {dps} {id} --attestation-type symmetricKey --provisioning-status disabled {LOGIN} --output none"
    )
}

pub fn save_twins(hub: &str) -> String {
    format!(
        "az iot hub query {} --query-command 'SELECT * FROM devices' {LOGIN} > twins.json",
        option("--hub-name", hub)
    )
}

pub fn copy_configurations(origin: &str, destination: &str) -> String {
    let origin = named("--origin-hub", origin);
    let destination = named("--destination-hub", destination);
    format!("az iot hub state migrate {origin} {destination} --aspects configurations {LOGIN}")
}

pub fn show_routes(hub: &str) -> String {
    format!("az iot hub show {} --query properties.routing", named("-n", hub))
}

pub fn enable_fallback_route(hub: &str) -> String {
    format!("az iot hub message-route fallback set {} --enabled true", named("-n", hub))
}

pub fn create_consumer_group(hub: &str) -> String {
    format!("az iot hub consumer-group create {} -n GROUP", named("--hub-name", hub))
}

pub fn set_units(hub: &str) -> String {
    format!("az iot hub update {} --unit UNITS", named("-n", hub))
}

pub fn upgrade_tier(hub: &str) -> String {
    format!("az iot hub update {} --sku SKU", named("--name", hub))
}

pub fn allow_keys(hub: &str) -> String {
    format!("az iot hub update {} --disable-local-auth false", named("-n", hub))
}

pub fn show_token(audience: &str) -> String {
    format!("az account get-access-token --resource https://{audience} --query accessToken -o tsv")
}

/// `service` is `hub` or `dps`.
pub fn show_key(service: &str, host: &str) -> String {
    format!(
        "az iot {service} connection-string show {} --policy-name POLICY --query connectionString -o tsv",
        named("-n", host)
    )
}

pub fn create_dps_policy(dps: &str) -> String {
    let rights = "EnrollmentRead EnrollmentWrite RegistrationStatusRead RegistrationStatusWrite";
    format!("az iot dps policy create {} --policy-name POLICY --rights {rights}", named("--dps-name", dps))
}

pub fn create_hub_policy(hub: &str) -> String {
    format!(
        "az iot hub policy create {} --name POLICY --permissions RegistryRead RegistryWrite ServiceConnect",
        named("--hub-name", hub)
    )
}

/// `service` is `hub` or `dps`.
pub fn assign_role(role: &str, service: &str, host: &str) -> String {
    let resource = format!("$(az iot {service} show {} --query id -o tsv)", named("-n", host));
    format!("az role assignment create --assignee PRINCIPAL_ID --role '{role}' --scope {resource}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.ci/az` runs the printed samples.
    #[test]
    fn each_command_has_a_sample() {
        let dps = "example-dps.azure-devices-provisioning.net";
        let hub = "prod-1.azure-devices.net";
        let other = "prod-2.azure-devices.net";
        let samples = [
            set_group_hubs(dps, "meters", &[hub, other], "geolatency"),
            list_links(dps),
            create_link(dps, hub),
            set_allocation(dps, hub, false),
            disable_identity(hub, "d-000000"),
            disable_enrollment(dps, "d-000000"),
            block_registration(dps, "blocked"),
            save_twins(hub),
            copy_configurations(hub, other),
            show_routes(hub),
            enable_fallback_route(hub),
            create_consumer_group(hub),
            set_units(hub),
            upgrade_tier(hub),
            allow_keys(hub),
            show_token("iothubs.azure.net"),
            show_key("hub", hub),
            create_dps_policy(dps),
            create_hub_policy(hub),
            assign_role("IoT Hub Data Contributor", "hub", hub),
            LIST_HUBS.to_owned(),
        ];
        let items = include_str!("az.rs").lines().filter(|line| line.starts_with("pub "));
        assert_eq!(samples.len(), items.filter(|line| !line.contains("_CAUTION")).count());
        println!("\n{}\n{}", samples.join("\n"), show_key("dps", dps));
    }
}
