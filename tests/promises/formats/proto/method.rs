use berth_proto::method::{Kind, Permission, Role, TABLE};
use prost::Message;

#[test]
fn table_matches_the_descriptors() {
    let mut rows = Vec::from_iter(TABLE.iter().filter(|row| row.path.starts_with("/berth.")));
    let files = prost_types::FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
    for service in files.iter().filter(|file| file.package() == "berth.v1").flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("/berth.v1.{}/{}", service.name(), method.name());
            let row = rows.remove(rows.iter().position(|row| row.path == path).expect(&path));
            let streams = (method.client_streaming(), method.server_streaming());
            assert_eq!((row.client_streams, row.server_streams), streams, "{path}");
            if streams == (false, false) {
                assert_eq!(format!(".berth.v1.{}", row.request_type), method.input_type());
            }
        }
    }
    assert!(rows.is_empty(), "unknown or repeated: {rows:?}");
}

#[test]
fn writes_are_forwarded_audited_and_closed_to_read_roles() {
    for row in TABLE.iter().filter(|row| row.mutates || row.kind == Kind::Write) {
        let is_closed =
            matches!(row.permission, Some(Permission::Needs(Role::Operator | Role::Topology | Role::Admin)));
        assert!(row.mutates && row.leader_only && row.audited && is_closed, "{row:?}");
    }
}
