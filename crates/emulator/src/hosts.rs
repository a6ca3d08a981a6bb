//! The classic, device and service host names of a hub (IoT Hub, endpoints). All arguments are lower case.

/// Labels between the hub's name and the cloud suffix, for the classic, device and service endpoint.
const DOMAINS: [&str; 3] = ["azure-devices.", DEVICE_DOMAIN, "service.azure-devices."];
const DEVICE_DOMAIN: &str = "device.azure-devices.";

/// Returns the hub's name and cloud suffix, or `None` for a host outside Azure's domains.
fn split(host: &str) -> Option<(&str, &str)> {
    let (hub, domain) = host.split_once('.')?;
    Some((hub, DOMAINS.iter().find_map(|prefix| domain.strip_prefix(prefix))?))
}

/// Returns `true` if both hosts address the same hub.
pub(crate) fn same_hub(a: &str, b: &str) -> bool {
    a == b || split(a).is_some_and(|hub| Some(hub) == split(b))
}

/// Returns the hub's classic host name.
pub(crate) fn classic(host: &str) -> String {
    split(host).map_or_else(|| host.to_owned(), |(hub, cloud)| format!("{hub}.azure-devices.{cloud}"))
}

/// Returns `true` if `host` serves devices only.
pub(crate) fn is_device_host(host: &str) -> bool {
    host.split_once('.').is_some_and(|(_, domain)| domain.starts_with(DEVICE_DOMAIN))
}

/// Returns the certificate names for a hub. Wildcards keep the certificate small when there are many hubs.
pub(crate) fn certificate_names(host: &str, distrust_national_classic: bool) -> Vec<String> {
    let Some((_, cloud)) = split(host) else { return vec![host.to_owned()] };
    let is_distrusted = distrust_national_classic && matches!(cloud, "us" | "cn");
    let wildcards = DOMAINS[1..].iter().map(|domain| format!("*.{domain}{cloud}"));
    wildcards.chain((!is_distrusted).then(|| classic(host))).collect()
}
