//! Slow lookups and links, unreachable addresses, pauses, proxies and the choice of a broker.

use std::thread;
use std::time::Duration;

use super::fake_broker::each_fake;
use super::*;
use crate::clients::connections::{proxy, queen};
use crate::support::link::Link;
use crate::support::poll::sleep;
use crate::support::resolver::{self, FullListener, TWO_ADDRESSES, slow_name};
use crate::support::tls::Certificate;

/// Makes a call with each library in a process that has `variables`. For Rust, that is `queen reply`.
fn connect_with(broker: &Broker, url: &str, ca: Option<&Certificate>, variables: &[(&str, &str)]) {
    let ca_path = ca.map(|certificate| certificate.files.chain.to_str().unwrap());
    let ca = ca_path.map(|path| std::fs::read_to_string(path).unwrap());
    each_language(|language| {
        let queue = broker.queue("echo");
        if matches!(language, Language::Rust) {
            let direct = format!("{}://{}", url.split(':').next().unwrap(), broker.address());
            let mut caller = Driver::new(language, json!({"urls": [direct], "ca": ca}));
            let tag = caller.start(request(&queue, 1));
            let mut variables = [variables, &[("QUEEN_URL", url)]].concat();
            variables.extend(ca_path.map(|path| ("SSL_CERT_FILE", path)));
            let (code, output) = queen(&format!("reply {} --count 1", queue.name), &variables);
            assert_eq!(code, 0, "{output}");
            assert_eq!(caller.wait(tag), 1);
        } else {
            let options = json!({"urls": [url], "ca": ca});
            let mut client = Driver::with_variables(language, options, variables);
            client.run("serve", &queue.name, 1);
            assert_eq!(client.call(request(&queue, 1)), 1);
        }
    });
}

fn connect_by_name(broker: &Broker, name: &str) {
    let url = format!("http://{name}:{}", broker.address().port());
    connect_with(broker, &url, None, &[("LD_PRELOAD", resolver::library()), ("no_proxy", "*")]);
}

#[test]
#[ignore = "slow; needs python, node"]
fn slow_name_lookup_only_delays_the_session() {
    connect_by_name(&broker(), &slow_name(3_200));
}

#[test]
#[ignore = "needs python, node"]
fn next_address_is_tried_if_the_first_drops_packets() {
    let broker = broker();
    let _first = FullListener::bind(broker.address().port());
    connect_by_name(&broker, TWO_ADDRESSES);
}

#[test]
#[ignore = "needs python, node"]
fn sessions_use_the_proxy_of_their_scheme() {
    let (address, targets) = proxy(Some("proxy-authorization: Basic YWRhOnBAc3M="));
    let proxy = format!("ada:p%40ss@{address}");
    let certificate = Certificate::new();
    let (plain, secure) = (broker(), BrokerBuilder::any().with_tls(&certificate).start());
    let https_url = format!("https://{}", secure.address());
    for (variable, exempt, is_secure, is_used) in [
        ("http_proxy", "other", false, true),
        ("https_proxy", "other", true, true),
        ("https_proxy", "other", false, false),
        ("http_proxy", "other, 127.0.0.0/8", false, false),
    ] {
        let variables = [(variable, &*proxy), ("no_proxy", exempt)];
        if is_secure {
            connect_with(&secure, &https_url, Some(&certificate), &variables);
        } else {
            connect_with(&plain, &plain.url(), None, &variables);
        }
        // `queen reply` also sends an HTTP request.
        let least = LANGUAGES.len() + 1;
        let tunnels = targets.try_iter().count();
        assert!(if is_used { tunnels >= least } else { tunnels == 0 }, "{variables:?}: {tunnels}");
    }
}

#[test]
#[ignore = "needs python, node"]
fn clients_spread_over_their_urls() {
    let broker = broker();
    each_language(|language| {
        let links = [Link::start(), Link::start()];
        links.iter().for_each(|link| link.set_target(broker.address().port()));
        let urls = links.each_ref().map(|link| format!("http://127.0.0.1:{}", link.port));
        let has_spread = (0..40).any(|_| {
            let mut client = Driver::new(language, json!({"urls": urls, "shuffleUrls": true}));
            client.run("publish", "spread", ());
            links.iter().all(|link| link.response_bytes() > 0)
        });
        assert!(has_spread, "{language:?}");
    });
}

#[test]
#[ignore = "needs python, node"]
fn call_after_a_pause_is_sent_only_in_a_session_that_is_still_open() {
    in_parallel(&[true, false], |&is_closed| {
        each_fake(|fake, client| {
            let tag = client.start(command("publish", "q", ()));
            let (mut session, _) = fake.accept();
            session.accept("publish");
            client.outcome(tag).unwrap();
            let tags = client.start_all([command("busy", "", 4_500), command("request", "q", 1)]);
            if is_closed {
                // The client must not notice this before its pause.
                sleep(Duration::from_secs(2));
                drop(session);
                session = fake.accept().0;
            }
            let call = session.expect("call");
            session.echo(&call);
            assert_eq!(client.wait(tags[1]), 1);
        });
    });
}

/// The message fits into the buffers of the link, and takes longer than either side waits for a ping.
#[test]
#[ignore = "slow; needs python, node"]
fn session_outlasts_a_slow_transfer_in_either_direction() {
    const RATE: Option<usize> = Some(16_000);
    let payload = &"x".repeat(220_000);
    let broker = &BrokerBuilder::any().set("QUEEN_MIN_TRANSFER_BYTES_PER_S", 1_000).start();
    let transfer = |language, mut options: Value, is_upload| {
        let (link, topic) = (Link::start(), broker.queue("slow").name.clone());
        link.set_target(broker.address().port());
        options["urls"] = json!([format!("http://127.0.0.1:{}", link.port)]);
        let mut slow = Driver::new(language, options.clone());
        let mut fast = connect(Language::Rust, broker);
        let (publisher, subscriber) = if is_upload {
            link.set_rates(RATE, None);
            (&mut slow, &mut fast)
        } else {
            link.set_rates(None, RATE);
            (&mut fast, &mut slow)
        };
        subscriber.run("subscribe", &topic, ());
        for data in [payload, "last"] {
            publisher.run("publish", &topic, data);
            let received = subscriber.call(command("next", &topic, ()));
            assert!(received == data, "{language:?} {options} {is_upload}: {received:.20}");
        }
        assert_eq!(count_events(&mut slow, "connected"), 1, "{language:?} {options} {is_upload}");
    };
    let pages = ["visible", "hidden"].map(|page| (Language::Node, json!({"page": page})));
    let clients = LANGUAGES.map(|language| (language, json!({}))).into_iter().chain(pages);
    thread::scope(|scope| {
        for (language, options) in clients {
            for is_upload in [false, true] {
                let (transfer, options) = (&transfer, options.clone());
                scope.spawn(move || transfer(language, options, is_upload));
            }
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn odd_label_hides_no_other_member() {
    let broker = broker();
    let queue = broker.queue("labels");
    let deep = "[".repeat(500) + &"]".repeat(500);
    let labels = ["1e999", "-1e99999999999999999999", r#""\ud800""#, &"9".repeat(1_000), &deep];
    // They start first, because the raw session answers no pings meanwhile.
    let mut clients = LANGUAGES.map(|language| connect(language, &broker));
    for client in &mut clients {
        assert_eq!(client.run("countMembers", &queue.name, ()), 0);
    }
    let mut others = broker.session();
    for (id, label) in (1..).zip(labels) {
        let name = json!(queue.name);
        let frame = format!(r#"{{"op":"subscribe","id":{id},"queue":{name},"label":{label}}}"#);
        others.send_raw(&crate::support::session::raw_frame(0x81, frame));
        assert_eq!(others.result(&json!(id))["status"], 200, "{label}");
    }
    for (client, language) in clients.iter_mut().zip(LANGUAGES) {
        assert_eq!(client.run("countMembers", &queue.name, ()), labels.len(), "{language:?}");
    }
}

fn pytest(paths: &[&str]) {
    let python = python();
    let status = std::process::Command::new(python)
        .args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"])
        .args(paths)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("QUEEN_BROKER", env!("CARGO_BIN_EXE_queen"))
        .status();
    assert!(status.unwrap().success());
}

#[test]
#[ignore = "needs python"]
fn python_applications_pass_their_tests() {
    pytest(&["clients/python/examples/testing", "tests/clients/rpc/test_sync_client.py"]);
}

#[test]
#[ignore = "needs python"]
fn python_defaults_suit_a_production_worker() {
    pytest(&["tests/clients/rpc/test_defaults.py"]);
}

#[test]
#[ignore = "needs python, node"]
fn large_batches_need_few_timers_and_thread_switches() {
    pytest(&["tests/clients/rpc/test_waiting_lists.py", "tests/clients/rpc/test_read_ahead.py"]);
}

#[test]
#[ignore = "slow; needs python"]
fn python_web_servers_call_and_listen() {
    pytest(&["tests/clients/rpc/test_servers.py"]);
}
