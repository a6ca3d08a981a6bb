//! A hub's configurations and IoT Edge deployments.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer};

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Configuration {
    pub id: String,
    pub target_condition: Option<String>,
    pub priority: Option<i64>,
    /// The SHA-256 of the content, which can hold registry passwords. Key order and empty sections do not affect it.
    #[serde(rename = "content", deserialize_with = "hash")]
    pub content_hash: Vec<u8>,
}

fn hash<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let mut content = serde_json::Value::deserialize(deserializer)?;
    if let Some(sections) = content.as_object_mut() {
        sections.retain(|_, section| !section.is_null() && *section != serde_json::json!({}));
    }
    content.sort_all_objects();
    Ok(digest(&SHA256, content.to_string().as_bytes()).as_ref().to_vec())
}
