//! Listing and watching the members of a queue.

use tungstenite::Message;

use super::fake_broker::{FakeBroker, FakeSession, each_fake};
use super::*;

/// Returns the sorted kinds and labels of the members.
fn members(client: &mut Driver, queue: &str) -> Value {
    let members = client.run("members", queue, ());
    let mut members = Vec::from_iter(members.as_array().unwrap().iter().map(|member| {
        assert!(member["id"].is_string(), "{member}");
        json!([member["kind"], member["label"]])
    }));
    members.sort_by_key(Value::to_string);
    members.into()
}

/// Returns the type of the watch's next event, and the sorted labels in it.
#[track_caller]
fn next_event(client: &mut Driver) -> Value {
    let event = client.run("nextEvent", "", ());
    json!([event[0], labels(&event[1])])
}

fn labels(members: &Value) -> Value {
    let Some(members) = members.as_array() else { return members["label"].clone() };
    let mut labels = Vec::from_iter(members.iter().map(|member| member["label"].clone()));
    labels.sort_by_key(Value::to_string);
    labels.into()
}

/// The JSON text of a member. Its label is text too, because `Value` cannot hold every label.
fn row(id: &str, label: &str) -> String {
    format!(r#"{{"id":"{id}","kind":"subscriber","label":{label},"subject":null}}"#)
}

fn named(name: &str) -> String {
    row(name, &json!(name).to_string())
}

fn joined(row: &str) -> String {
    format!(r#"{{"joined":{row}}}"#)
}

fn start_watch(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
    let watching = client.start(command("watch", "q", ()));
    let (mut session, _) = fake.accept();
    let watch = session.accept("watch");
    client.outcome(watching).unwrap();
    (session, watch)
}

fn send_page(session: &mut FakeSession, rows: &[String]) {
    let (id, rows) = (session.expect("members")["id"].take(), rows.join(","));
    let page =
        format!(r#"[{{"op":"result","id":{id},"status":200,"members":[{rows}],"next":null}}]"#);
    session.socket.send(Message::text(page)).unwrap();
}

/// Answers the request for the members, and returns the labels in the watch's next event, a list.
#[track_caller]
fn list(session: &mut FakeSession, client: &mut Driver, rows: &[String]) -> Value {
    let listing = client.start(command("nextEvent", "", ()));
    send_page(session, rows);
    let event = client.wait(listing);
    assert_eq!(event[0], "list");
    labels(&event[1])
}

#[test]
#[ignore = "needs python, node"]
fn members_are_listed_with_their_labels_until_they_close() {
    each_client(json!({}), |client, queue| {
        assert_eq!(members(client, &broker().queue("absent").name), json!([]));
        let name = &queue.name;
        let mut killed = connect(Language::Node, &broker());
        killed.run("subscribe", name, ());
        run_all(client, [command("serve", name, 1).label(7)]);
        run_all(client, [command("serveBroadcast", name, 1).label("é")]);
        run_all(client, [command("subscribe", name, ()).label(json!({"name": "ada"}))]);
        let workers = [json!(["broadcastWorker", "é"]), json!(["worker", 7])];
        assert_eq!(
            members(client, name),
            json!([workers[0], ["subscriber", null], ["subscriber", {"name": "ada"}], workers[1]])
        );

        client.run("close", name, ());
        drop(killed);
        eventually_within(DEADLINE, "two have left", || members(client, name) == json!(workers));
        let oversized = command("subscribe", name, ()).label("x".repeat(1024));
        assert_eq!(client.call(oversized), "ephemeral_bad_request");
    });
}

#[test]
#[ignore = "needs python, node"]
fn members_include_every_page() {
    let broker = broker();
    let queue = broker.queue("crowd");
    let mut workers = connect(Language::Rust, &broker);
    run_all(&mut workers, (1000..2100).map(|label| command("serve", &queue.name, 1).label(label)));
    let expected = Value::from_iter((1000..2100).map(|label| json!(["worker", label])));
    each_language(|language| {
        assert!(members(&mut connect(language, &broker), &queue.name) == expected);
    });
}

#[test]
#[ignore = "needs python, node"]
fn watch_yields_the_list_and_then_each_change() {
    each_client(json!({}), |client, queue| {
        let name = &queue.name;
        let mut other = connect(Language::Rust, &broker());
        run_all(&mut other, [command("subscribe", name, ()).label("ada")]);
        client.run("watch", name, ());
        let list = client.run("nextEvent", "", ());
        assert_eq!(list, json!(["list", other.run("members", name, ())]));

        run_all(&mut other, [command("serve", name, 1).label("bob")]);
        assert_eq!(next_event(client), json!(["joined", "bob"]));
        other.run("close", name, ());
        assert_eq!(client.run("nextEvent", "", ()), json!(["left", list[1][0]]));
        assert_eq!(labels(&client.run("watched", "", ())), json!(["bob"]));
        drop(other);
        assert_eq!(next_event(client), json!(["left", "bob"]));

        client.run("closeWatch", "", ());
        assert_eq!(client.run("nextEvent", "", ()), "$end");
    });
}

#[test]
#[ignore = "needs python, node"]
fn watch_skips_the_changes_that_its_list_includes() {
    each_fake(|fake, client| {
        let (mut session, watch) = start_watch(fake, client);
        session.deliver(&watch, joined(&named("ada")));
        session.deliver(&watch, json!({"left": "eve"}));
        session.deliver(&watch, joined(&named("bob")));
        assert_eq!(list(&mut session, client, &[named("ada")]), json!(["ada"]));
        assert_eq!(next_event(client), json!(["joined", "bob"]));
    });
}

#[test]
#[ignore = "needs python, node"]
fn watch_lists_again_wherever_changes_may_be_missing() {
    each_fake(|fake, client| {
        let (mut session, watch) = start_watch(fake, client);
        assert_eq!(list(&mut session, client, &[named("ada")]), json!(["ada"]));
        session.send_data(json!({"op": "gap", "member": watch["id"]}));
        assert_eq!(list(&mut session, client, &[]), json!([]));

        // The session fails during the listing that an undecodable change has caused.
        session.deliver(&watch, "{");
        let listing = client.start(command("nextEvent", "", ()));
        session.expect("members");
        drop(session);
        let (mut session, _) = fake.accept();
        let mut frames = [(); 2].map(|()| session.receive().unwrap());
        frames.sort_by_key(|frame| frame["op"].to_string());
        let [members, watch] = frames;
        session.send(json!({"op": "result", "id": members["id"], "status": 200, "members": [],
            "next": null}));
        assert_eq!(client.wait(listing), json!(["list", []]));

        // That list is older than the new registration.
        session.confirm(&watch);
        assert_eq!(list(&mut session, client, &[named("bob")]), json!(["bob"]));
        session.deliver(&watch, json!({"left": "bob"}));
        assert_eq!(next_event(client), json!(["left", "bob"]));
    });
}

#[test]
#[ignore = "needs python, node"]
fn undecodable_label_affects_only_itself() {
    each_fake(|fake, client| {
        let (mut session, watch) = start_watch(fake, client);
        let rows = [named("ada"), row("odd", "1e999")];
        assert_eq!(list(&mut session, client, &rows), json!(["ada", null]));
        let listing = client.start(command("members", "q", ()));
        send_page(&mut session, &rows);
        assert_eq!(labels(&client.wait(listing)), json!(["ada", null]));

        session.deliver(&watch, joined(&row("other", "-1e999")));
        assert_eq!(client.run("nextEvent", "", ())[1]["id"], "other");
        session.deliver(&watch, json!({"left": "odd"}));
        assert_eq!(next_event(client), json!(["left", null]));
    });
}
