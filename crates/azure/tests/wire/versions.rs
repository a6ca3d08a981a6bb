//! Negotiation of the DPS service API version.

use std::time::Duration;

use berth_azure::dps::{self, FALLBACK_API_VERSION as OLD, SERVICE_API_VERSION as NEW};

use crate::test_bed::{WireBed, json};

#[tokio::test]
async fn fallback_expires_and_ends_once_the_new_version_is_accepted() {
    let bed = WireBed::new().await;
    let service = bed.dps().attempts(1);
    let batch =
        [dps::IndividualEnrollment::new("d".parse().unwrap(), dps::Attestation::symmetric_made_by_dps())];
    let ok = || json(200, r#"{"isSuccessful":true}"#);
    let refused = || json(400, r#"{"errorCode":400004,"message":"Unsupported API version"}"#);
    let unrelated = || json(400, r#"{"errorCode":400004,"message":"Invalid RegistrationId"}"#);
    for (wait_s, responses, versions, succeeds) in [
        (0, vec![unrelated()], vec![NEW], false),
        (0, vec![refused(), ok()], vec![NEW, OLD], true),
        (0, vec![ok()], vec![OLD], true),
        (61, vec![ok()], vec![NEW], true),
        (0, vec![refused()], vec![NEW], false),
    ] {
        bed.clock.advance(Duration::from_secs(wait_s));
        bed.server.enqueue(responses);
        assert_eq!(service.bulk_enrollments(&dps::BulkMode::Create, &batch).await.is_ok(), succeeds);
        let requests = bed.server.take_requests();
        assert_eq!(
            requests.iter().map(|request| request.path.rsplit('=').next().unwrap()).collect::<Vec<_>>(),
            versions
        );
    }
}
