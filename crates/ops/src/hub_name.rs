//! Finds a hub by its name in Azure, the first label of its host name.

/// Returns true if `name` can be such a name.
pub fn is_short(name: &str) -> bool {
    !name.is_empty() && !name.contains('.')
}

/// Returns the host that `name` stands for, or `None` if there is none. A hub that is stored under `name` takes precedence.
/// Fails if several hubs have the name.
pub fn find_host<'a>(
    hosts: impl IntoIterator<Item = &'a String>,
    name: &str,
) -> Result<Option<&'a str>, String> {
    let mut choices = Vec::new();
    for host in hosts {
        if host.eq_ignore_ascii_case(name) {
            return Ok(Some(host));
        }
        if host.split_once('.').is_some_and(|(label, _)| label.eq_ignore_ascii_case(name)) {
            choices.push(host.as_str());
        }
    }
    if choices.len() > 1 {
        return Err(format!("several hubs are named `{name}`; use one of {}", choices.join(", ")));
    }
    Ok(choices.pop())
}
