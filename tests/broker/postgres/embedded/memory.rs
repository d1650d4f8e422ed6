//! The server's memory follows the broker's total at every start, unless the operator has set it.

use std::fs;

use queen_postgres::{EmbeddedConfig, EmbeddedPostgres, Stopped};

use crate::support::data_dir::{DataDir, STOP_TIMEOUT, connect, show, start};

#[test]
fn shared_buffers_follow_the_total_unless_overridden() {
    let data_dir = DataDir::with_cluster();
    let buffers = |total_mib: u64, sql: &str| {
        let config = EmbeddedConfig { memory_bytes: Some(total_mib << 20), ..data_dir.config() };
        let mut server = EmbeddedPostgres::open(config).unwrap();
        start(&mut server);
        let mut client = connect(&server.address().unwrap());
        client.batch_execute(sql).unwrap();
        let value = show(&mut client, "shared_buffers");
        assert_eq!(server.stop(STOP_TIMEOUT), Stopped::Fast);
        value
    };
    let path = data_dir.cluster().join("postgresql.conf");
    let read = || fs::read_to_string(&path).unwrap();
    assert_eq!(buffers(256, ""), "16MB");
    assert_eq!(buffers(512, ""), "32MB");

    fs::write(&path, read() + "shared_buffers = 20MB\n").unwrap();
    assert_eq!(buffers(512, "ALTER SYSTEM SET shared_buffers = '24MB'"), "20MB");
    assert_eq!(buffers(512, ""), "24MB");
}
