//! The cost of bulk calls and registrations in DPS operations.

use serde_json::json;

use crate::support::*;

#[tokio::test]
async fn switches_set_the_cost_of_bulk_calls_and_registrations() {
    for (bulk, registrations, remaining) in [(false, false, 17), (true, false, 8), (false, true, 16)] {
        let bed = EmulatorBed::with_config(|config| {
            // 20 operations per minute, of which `enroll` uses two.
            config.throttle.factor = 0.02;
            config.switches.bulk_counts_each_enrollment = bulk;
            config.switches.registrations_count_as_operations = registrations;
        })
        .await;
        bed.enroll("dev-1", json!({})).await;
        bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202);
        let item = |index| json!({ "registrationId": format!("x{index}"), "attestation": { "type": "symmetricKey" } });
        let body = json!({ "mode": "create", "enrollments": (0..10).map(item).collect::<Vec<_>>() });
        bed.call("POST", DPS, "/enrollments", request().body(body)).await.expect(200);
        for _ in 0..remaining {
            bed.call("GET", DPS, "/enrollments/x0", request()).await.expect(200);
        }
        bed.call("GET", DPS, "/enrollments/x0", request()).await.expect(429);
    }
}
