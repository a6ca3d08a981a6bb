//! Finds out whether DPS allows cheaper moves. No answer makes a move unsafe, so none changes the exit code.

use std::fmt;

use berth_azure::AzureError;
use berth_azure::dps::BulkMode;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Drill, next_poll};

pub(super) struct Saving {
    name: &'static str,
    question: &'static str,
    /// The error is the reason for not checking.
    answer: Result<bool, String>,
}

impl Saving {
    pub fn to_json(&self) -> Value {
        let Self { name, question, answer } = self;
        json!({ "name": name, "question": question, "answer": answer.as_ref().ok(), "detail": answer.as_ref().err() })
    }
}

impl fmt::Display for Saving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, question, answer } = self;
        match answer {
            Ok(answer) => write!(f, "{:11}  {name:19}  {question}", if *answer { "YES" } else { "NO" }),
            Err(reason) => write!(f, "NOT CHECKED  {name:19}  {question} Reason: {reason}."),
        }
    }
}

impl Drill {
    /// This must come last, because it may replace the device's keys.
    pub(super) async fn find_savings(&self) -> Vec<Saving> {
        let ask = async |answer: LocalBoxFuture<'_, Result<bool, AzureError>>| match self.args.group {
            true => Err("the drill ran with --group".to_owned()),
            false => answer.await.map_err(|error| error.to_string()),
        };
        vec![
            Saving {
                name: "embedded-etag",
                question: "Does an enrollment contain the ETag of its registration record?",
                answer: ask(Box::pin(self.embeds_etag())).await,
            },
            Saving {
                name: "keyless-bulk",
                question: "Does a bulk update without keys keep the enrollment's keys?",
                answer: ask(Box::pin(self.keeps_omitted_keys())).await,
            },
        ]
    }

    async fn embeds_etag(&self) -> Result<bool, AzureError> {
        let start = Instant::now();
        loop {
            let embedded = self.azure.dps.enrollment(&self.azure.id).await?.registration_state;
            let Some(etag) = embedded.and_then(|record| record.etag) else { return Ok(false) };
            // One of the two reads may lag.
            let is_equal = self.azure.record().await?.and_then(|record| record.etag) == Some(etag);
            if is_equal || self.signal.get().is_some() || !next_poll(start, self.args.azure_lag).await {
                return Ok(is_equal);
            }
        }
    }

    async fn keeps_omitted_keys(&self) -> Result<bool, AzureError> {
        let dps = &self.azure.dps;
        let id = &self.azure.id;
        let keys = dps.attestation(id).await?;
        let without_keys = dps.enrollment(id).await?;
        let etag = without_keys.etag.clone();
        let start = Instant::now();
        match dps.bulk_enrollments(&BulkMode::Update, &[without_keys]).await {
            Ok(result) if result.errors.is_empty() => {}
            Ok(_) | Err(AzureError::Refused { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
        // Only a read that shows the update shows its keys.
        while dps.enrollment(id).await?.etag == etag {
            if self.signal.get().is_some() || !next_poll(start, self.args.azure_lag).await {
                return Ok(false);
            }
        }
        Ok(dps.attestation(id).await?.symmetric_key == keys.symmetric_key)
    }
}
