use berth_core::Origin;
use berth_proto::convert::{attach_provenance, take_provenance};
use berth_proto::v1;

#[test]
fn provenance_leaves_labels_unchanged() {
    let set = |key: &str| Some(v1::LabelSet { labels: [(key.to_owned(), "v".to_owned())].into() });
    for labels in [None, Some(v1::LabelSet::default()), set("k"), set("+k")] {
        let mut row = v1::DeviceAssignment { labels: labels.clone(), ..Default::default() };
        attach_provenance(&mut row, "PLACED", "operator", "1970-01-01T00:01:00Z").unwrap();
        let provenance = take_provenance(&mut row).unwrap().unwrap();
        assert_eq!((provenance.origin, provenance.evidence.at.seconds()), (Origin::Placed, 60));
        assert_eq!(row.labels, labels);
    }
}
