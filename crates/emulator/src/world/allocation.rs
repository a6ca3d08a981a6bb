//! The built-in allocation policies, which choose a device's hub.

use std::sync::Arc;

use super::id::hash;
use crate::clock::mix;
use crate::config::Allocation;

/// A hub that a DPS instance is linked to.
#[derive(Debug, Clone)]
pub(crate) struct HubLink {
    pub(crate) host: Arc<str>,
    pub(crate) weight: u32,
    pub(crate) latency_ms: u32,
}

/// Returns `None` if `candidates` is empty. `registration_id` is case-insensitive.
pub(crate) fn allocate(
    policy: Allocation,
    candidates: &[&HubLink],
    registration_id: &str,
) -> Option<Arc<str>> {
    let chosen = match policy {
        Allocation::Static => candidates.first(),
        // On a tie, the first hub in the configuration or enrollment wins.
        Allocation::GeoLatency => candidates.iter().min_by_key(|linked| linked.latency_ms),
        Allocation::Hashed => {
            let id = registration_id.to_ascii_lowercase();
            candidates.iter().max_by(|a, b| score(a, &id).total_cmp(&score(b, &id)))
        }
    };
    chosen.map(|linked| Arc::clone(&linked.host))
}

/// Weighted rendezvous hashing. Removing a hub moves only the devices of that hub.
fn score(linked: &HubLink, id: &str) -> f64 {
    let bits = mix(hash(id) ^ hash(&linked.host).rotate_left(32));
    // In (0, 1): 53 bits, which a double holds exactly.
    let unit = ((bits >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    f64::from(linked.weight) / -unit.ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linked(weights: &[(&str, u32)]) -> Vec<HubLink> {
        let hubs = weights.iter().enumerate();
        hubs.map(|(index, (host, weight))| HubLink {
            host: (*host).into(),
            weight: *weight,
            latency_ms: 50 - index as u32,
        })
        .collect()
    }

    fn chosen(policy: Allocation, hubs: &[HubLink], id: &str) -> Option<Arc<str>> {
        allocate(policy, &hubs.iter().collect::<Vec<_>>(), id)
    }

    #[test]
    fn hashing_follows_weights_with_minimal_movement() {
        let three = linked(&[("a", 1), ("b", 1), ("c", 2)]);
        let two = linked(&[("a", 1), ("b", 1)]);
        let mut count_on_c = 0;
        for index in 0..10_000 {
            let id = format!("Device-{index}");
            let among_three = chosen(Allocation::Hashed, &three, &id).unwrap();
            if &*among_three == "c" {
                count_on_c += 1;
            } else {
                assert_eq!(Some(among_three), chosen(Allocation::Hashed, &two, &id.to_lowercase()));
            }
        }
        assert!((4_700..5_300).contains(&count_on_c), "{count_on_c}");
    }

    #[test]
    fn static_picks_first_and_geo_latency_nearest() {
        let hubs = linked(&[("a", 1), ("b", 1)]);
        assert_eq!(chosen(Allocation::Static, &hubs, "x").as_deref(), Some("a"));
        assert_eq!(chosen(Allocation::GeoLatency, &hubs, "x").as_deref(), Some("b"));
        assert_eq!(chosen(Allocation::Hashed, &[], "x"), None);
    }
}
