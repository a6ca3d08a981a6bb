//! Fuzzes allocation hook requests. Each must either be rejected as malformed or be handled by the core.

use berth_core::allocation::allocate;
use berth_core::model::Model;
use berth_reconcile::hook::HookCall;

use crate::Fuzzer;

const QUERY: &str = "scope=0ne00000001&code=a%2Fsecret&label=region:weu";
const INDIVIDUAL: &str = r#"{"individualEnrollment":{"registrationId":"pump-1","deviceId":"Pump#1","attestation":{"type":"symmetricKey"},"reprovisionPolicy":{"updateHubAssignment":false,"migrateDeviceData":false},"initialTwin":{"tags":{"a":[1,2.5e3,null,"\u00e9"]}}},"deviceRuntimeContext":{"registrationId":"pump-1","currentIotHubHostName":"hub-1.azure-devices.net","currentDeviceId":"Pump#1","symmetricKey":{},"payload":{"deep":[[[[1]]]]}},"linkedHubs":["hub-1.azure-devices.net","hub-2.azure-devices.net"]}"#;
const GROUP: &str = r#"{"enrollmentGroup":{"enrollmentGroupId":"g","deviceId":null},"deviceRuntimeContext":{"registrationId":"pump-2","x509":{}},"linkedHubs":["hub-2.azure-devices.net"]}"#;

#[test]
fn mutated_hook_request_is_rejected_or_decided() {
    let mut fuzz = Fuzzer::new("hook requests", 1);
    let corpus: Vec<Vec<u8>> = [INDIVIDUAL, GROUP].map(|body| body.as_bytes().to_vec()).into();
    let model = Model::default();
    let mut parsed = 0;
    for round in 0..fuzz.rounds {
        let body = fuzz.mutate_any(&corpus);
        // Usually leave the query intact. Otherwise few requests would parse.
        let query = match round % 4 {
            0 => fuzz.mutate(QUERY.as_bytes(), GROUP.as_bytes()),
            _ => QUERY.as_bytes().to_vec(),
        };
        let _dump = fuzz.dump_on_panic("a hook request", &body);
        match HookCall::parse(&String::from_utf8_lossy(&query), &body) {
            Ok(call) => {
                parsed += 1;
                assert!(!call.request.linked_hubs.is_empty() && call.request.linked_hubs.len() <= 100);
                assert!(allocate(&model, &call.request).is_err(), "an empty directory has no hub");
            }
            Err(malformed) => assert!(malformed.problem.len() <= 300, "{malformed}"),
        }
    }
    println!("hook requests: {parsed} parsed");
    assert!(parsed > fuzz.rounds / 20, "too few requests parsed");
}
