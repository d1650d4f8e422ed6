//! `/health`, `/metrics` and `/metrics/prometheus`.

use std::fs;

use serde_json::json;

use crate::support::queue::numbers;
use crate::support::session::calls::Frame;
use crate::support::{Broker, BrokerBuilder, Session, each_builder, each_setup, eventually};

#[test]
fn all_families_are_exported_at_startup() {
    each_builder(|builder| {
        let broker = builder.start();
        let zeros = [
            "queen_ephemeral_messages_total{verb=\"pushed\"}",
            "queen_ephemeral_messages_total{verb=\"popped\"}",
            "queen_ephemeral_messages_total{verb=\"acked\"}",
            "queen_ephemeral_dropped_total{cause=\"bounds\"}",
            "queen_ephemeral_dropped_total{cause=\"ttl\"}",
            "queen_ephemeral_dropped_total{cause=\"retry\"}",
            "queen_ephemeral_forwarded_total",
            "queen_ephemeral_wipes_total",
            "queen_ephemeral_bytes",
            "queen_ephemeral_queues",
            "queen_core_parked_long_polls{core=\"0\"}",
            "queen_core_hops_total{core=\"0\"}",
            "queen_core_channel_overflow_frames{core=\"0\"}",
        ];
        for sample in zeros {
            assert_eq!(broker.sample(sample), 0.0, "{sample}");
        }
        let text = broker.client().get("/metrics/prometheus").text();
        let parked: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with("queen_parked_long_polls{queue="))
            .collect();
        assert!(!parked.is_empty(), "{text}");
        assert!(parked.iter().all(|line| line.ends_with(" 0")), "{parked:?}");
        assert!(!text.contains("tenant"), "{text}");
        for family in ["queen_core_iterations_total", "queen_core_busy_seconds_total"] {
            assert!(broker.sample(&format!("{family}{{core=\"0\"}}")) >= 0.0);
        }
        assert!(broker.sample("process_resident_memory_bytes") > 0.0);
    });
}

#[test]
fn counters_track_operations() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("counted");
        queue.configure(json!({"maxLength": 4, "policy": "dropOldest", "retryLimit": 1}));
        queue.push(&numbers(0..4));
        queue.push(&[json!(4)]);
        let popped = queue.pop("batch=3");
        queue.ack(None, &popped[..2]);
        queue.settle_one(None, &popped[2].id, "retry");
        queue.settle_one(None, &popped[0].id, "completed");
        let verb = |verb: &str| {
            broker.sample(&format!("queen_ephemeral_messages_total{{verb=\"{verb}\"}}"))
        };
        assert_eq!(verb("pushed"), 5.0);
        assert_eq!(verb("popped"), 3.0);
        assert_eq!(verb("acked"), 2.0, "completed acks that found their lease");
        let cause = |cause: &str| {
            broker.sample(&format!("queen_ephemeral_dropped_total{{cause=\"{cause}\"}}"))
        };
        assert_eq!(cause("bounds"), 1.0);
        assert_eq!(cause("retry"), 1.0);
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 1.0);
        assert_eq!(broker.sample("queen_ephemeral_queues"), 1.0);
        assert!(broker.sample("queen_requests_total") >= 6.0);
    });
}

#[test]
fn declared_queues_have_own_parked_series() {
    each_builder(|builder| {
        let broker = builder.start();
        let declared = broker.queue("parked-declared");
        declared.configure(json!({}));
        let implicit = broker.queue("parked-implicit");
        let mut parked = [
            declared.park(broker.client(), "group=a"),
            declared.park(broker.client(), "partition=p"),
            implicit.park(broker.client(), ""),
        ];
        let series = format!("queen_parked_long_polls{{queue=\"eph:{}\"}}", declared.name);
        // A core publishes its gauges after it has replied to other cores.
        eventually("all pops are counted", || {
            sum(&broker.metrics(), "queen_parked_long_polls") == 3.0
        });
        assert_eq!(broker.sample(&series), 2.0);
        declared.push_to("p", &[json!(1)]);
        implicit.push(&[json!(1)]);
        for pop in &mut parked {
            pop.message();
        }
        eventually("no pops are parked", || broker.sample(&series) == 0.0);
    });
}

#[test]
fn per_core_metrics_sum_to_totals() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("cores");
        let mut parked: Vec<_> = (0..8).map(|_| queue.park(broker.client(), "group=g")).collect();
        // A scrape is not an atomic snapshot, so retry.
        eventually("the sums agree", || {
            let text = broker.client().get("/metrics/prometheus").text();
            let agree = [
                ("queen_core_requests_total", "queen_requests_total"),
                ("queen_core_connections", "queen_connections"),
                ("queen_core_parked_long_polls", "queen_parked_long_polls"),
            ]
            .iter()
            .all(|(cores, process)| sum(&text, cores) == sum(&text, process));
            agree && sum(&text, "queen_core_parked_long_polls") == 8.0
        });
        queue.push(&numbers(0..8));
        for pop in &mut parked {
            pop.message();
        }
    });
}

/// The sum of all samples of one family.
fn sum(text: &str, family: &str) -> f64 {
    let of_family = |line: &&str| {
        let rest = line.strip_prefix(family);
        rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
    };
    text.lines()
        .filter(of_family)
        .map(|line| {
            let value = line.rsplit_once(' ').and_then(|(_, text)| text.parse::<f64>().ok());
            value.unwrap_or_else(|| panic!("no number in {line}"))
        })
        .sum()
}

#[test]
fn health_reports_healthy() {
    each_setup(|broker| {
        let body = broker.client().get("/health").expect(200);
        assert_eq!(body["status"], "healthy");
        assert_eq!(body["database"], "off");
        assert!(body["engine"].is_string(), "{body}");
        assert_eq!(body["version"], env!("CARGO_PKG_VERSION"));
    });
}

#[test]
fn json_metrics_have_expected_fields() {
    each_setup(|broker| {
        let body = broker.client().get("/metrics").expect(200);
        for path in [
            "/uptime",
            "/requests/total",
            "/requests/rate",
            "/memory/rss",
            "/cpu/user",
            "/cpu/system",
            "/database/poolSize",
            "/database/idleConnections",
            "/database/waitingRequests",
        ] {
            let value = body.pointer(path);
            assert!(value.is_some_and(|value| value.is_number()), "{path} in {body}");
        }
        assert!(body["messages"].is_object(), "{body}");
        assert!(body["memory"]["rss"].as_f64().unwrap() > 0.0);
    });
}

#[test]
fn responses_are_counted_and_waiting_is_not_timed() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("timed");
        let mut parked = queue.park(broker.client(), "");
        queue.push(&[json!(1)]);
        parked.message();
        (0..8).for_each(|_| assert!(queue.pop("").is_empty()));
        broker.client().get("/api/v1/ephemeral/pop").expect(400);
        broker.client().get("/api/v1/missing").expect(404);
        let pop = r#"method="GET",route="/api/v1/ephemeral/pop""#;
        for (labels, status, count) in
            [(pop, 200, 9.0), (pop, 400, 1.0), (r#"method="other",route="other""#, 404, 1.0)]
        {
            let series = format!("queen_http_responses_total{{{labels},status=\"{status}\"}}");
            assert_eq!(broker.sample(&series), count, "{series}");
        }
        assert_eq!(
            broker.sample(&format!("queen_http_request_duration_seconds_count{{{pop}}}")),
            9.0
        );
    });
}

#[test]
fn accept_selects_the_metrics_format() {
    each_setup(|broker| {
        for (accept, start) in [
            ("application/openmetrics-text;version=1.0.0,*/*;q=0.1", '#'),
            ("text/plain", '#'),
            ("application/json, text/plain, */*", '{'),
            ("*/*", '{'),
        ] {
            let mut client = broker.plain_client().with_header("accept", accept);
            assert!(client.get("/metrics").text().starts_with(start), "{accept}");
        }
    });
}

#[test]
fn history_works_without_a_database() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 2).start();
    let series = |query: &str| {
        let path = format!("/api/v1/analytics/system-metrics?{query}");
        broker.plain_client().get(&path).expect(200)["replicas"][0]["timeSeries"].take()
    };
    let push = json!({"queue": "q", "messages": [{"payload": 1}]});
    for interval in ["second", "minute", "hour"] {
        eventually("a point shows the load", || {
            broker.plain_client().post("/api/v1/ephemeral/push", &push);
            series(&format!("interval={interval}")).as_array().unwrap().iter().any(|point| {
                let is_positive =
                    |path| point.pointer(path).and_then(|value| value.as_f64()) > Some(0.0);
                let paths = ["/ephemeral/pushedPerSecond", "/latencyMs/p99", "/residentBytes"];
                paths.into_iter().all(is_positive) && point["coreLoad"][1].is_number()
            })
        });
    }
    let first = series("interval=second")[0].take();
    let time = first["timestamp"].as_str().unwrap();
    assert_eq!(series(&format!("interval=second&to={time}")), json!([first]));
    assert_ne!(series(&format!("interval=second&from={time}"))[0], first);
}

#[test]
fn session_traffic_is_counted() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 2).start();
    let expect = |samples: &[(&str, u64)]| {
        for (name, value) in samples {
            eventually(name, || broker.metrics().contains(&format!("\n{name} {value}\n")));
        }
    };
    let mut session = Session::connect(broker.plain_client(), json!({}));
    let subscription = session.subscribe("counted", json!({"credit": 1}));
    session.publish("counted", 1);
    session.payloads(subscription, 1);
    session.serve("counted", json!({}));
    let id = session.call(Frame::call("counted", 1));
    session.echo();
    session.reply(id);
    session.expect(400, json!({"op": "serve"}));
    session.request(Frame::call("", 1));
    expect(&[
        ("queen_sessions", 1),
        ("queen_session_subscriptions", 2),
        ("queen_session_operations_total", 8),
        (r#"queen_session_errors_total{status="400"}"#, 2),
        (r#"queen_ephemeral_messages_total{verb="pushed"}"#, 0),
        (r#"queen_ephemeral_messages_total{verb="popped"}"#, 0),
    ]);
    let text = broker.metrics();
    assert_eq!(sum(&text, "queen_requests_rejected_total"), 2.0);
    // The handshake has no counted response.
    let requests = sum(&text, "queen_http_responses_total") + 8.0 + 1.0;
    assert_eq!(sum(&text, "queen_requests_total"), requests);
    assert_eq!(sum(&text, "queen_core_requests_total"), requests);
    let bucket = r#"queen_service_wait_seconds_bucket{le="0.00001",service="*"}"#;
    assert!(text.contains(bucket), "{text}");
    session.send(json!("not a frame"));
    session.end();
    drop(session);
    expect(&[
        ("queen_sessions", 0),
        ("queen_session_subscriptions", 0),
        (r#"queen_sessions_closed_total{code="1007"}"#, 1),
    ]);
}

#[test]
fn sessions_count_as_connections() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 2).start();
    let _sessions = [(); 5].map(|()| Session::connect(broker.plain_client(), json!({})));
    eventually("the sessions and the scrape are counted", || {
        let text = broker.metrics();
        ["queen_connections", "queen_core_connections"].map(|name| sum(&text, name)) == [6.0; 2]
    });
}

#[test]
fn series_grow_linearly_with_shards() {
    let [one, two, four] = [1, 2, 4].map(|shards| {
        let text = BrokerBuilder::any().set("QUEEN_SHARDS", shards).start().metrics();
        text.lines().filter(|line| line.starts_with("queen_core_")).count()
    });
    assert_eq!(four - two, 2 * (two - one));
}

/// How often the short-job offload thread of shard 0 has gone to sleep.
fn offload_sleeps(broker: &Broker) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().flatten();
    let mut statuses = threads.filter_map(|it| fs::read_to_string(it.path().join("status")).ok());
    let status = statuses.find(|status| status.contains("offload-0-s")).unwrap_or_default();
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.map_or(0, |count| count.trim().parse().unwrap())
}

#[test]
fn reports_are_rendered_off_the_shard() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 1).start();
    let mut client = broker.plain_client();
    for path in [
        "/metrics",
        "/metrics/prometheus",
        "/api/v1/system/metrics",
        "/api/v1/analytics/system-metrics",
        "/openapi.json",
    ] {
        let before = offload_sleeps(&broker);
        eventually(path, || client.get(path).status == 200 && offload_sleeps(&broker) > before + 3);
    }
    let before = offload_sleeps(&broker);
    for path in ["/health", "/livez", "/readyz"].repeat(10) {
        client.get(path).expect(200);
    }
    assert!(offload_sleeps(&broker) < before + 5, "probes must not wait for scrapes");
}
