//! The classification of the driver's errors.

use queen_postgres::DbError;

use super::server::Server;

#[test]
fn full_disk_is_recognized_by_its_sqlstate() {
    let database = Server::shared().database();
    let mut client = database.client();
    for (sqlstate, is_disk_full) in [("53100", true), ("53200", false)] {
        let sql = format!("DO $$ BEGIN RAISE 'disk full' USING ERRCODE = '{sqlstate}'; END $$");
        let error = DbError::from(client.batch_execute(&sql).unwrap_err());
        assert_eq!(error.is_disk_full(), is_disk_full, "{error:?}");
    }
    let reason = "disk full (SQLSTATE 53100)".to_owned();
    assert!(!DbError::Statement { reason, retryable: true, sqlstate: None }.is_disk_full());
}

/// The driver reveals these kinds only by their wording, which an upgrade of it could change.
#[test]
fn encoding_errors_do_not_count_as_a_lost_connection() {
    let database = Server::shared().database();
    let mut client = database.client();
    let bad_parameter = client.execute("SELECT $1::integer", &[&"text"]).unwrap_err();
    let bad_statement = client.batch_execute("SELECT '\0'").unwrap_err();
    for error in [bad_parameter, bad_statement].map(DbError::from) {
        let is_unsent =
            matches!(error, DbError::Statement { retryable: false, sqlstate: None, .. });
        assert!(is_unsent, "{error:?}");
    }
    client.batch_execute("SELECT 1").expect("the connection is usable");
}
