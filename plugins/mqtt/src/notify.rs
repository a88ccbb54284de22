//! The notifier: publishes each notification as JSON with QoS 1, and waits for the broker's acknowledgment.

use std::io::Write;

use lictor_plugin::notify::{Notification, to_json};
use lictor_plugin::{Context, Result, ensure};

use crate::{
    Config, DISCONNECT, PUBLISH, append_mqtt_string, connect_to_broker, encode_packet, open_connection, unique_run_id,
    wait_for_packet,
};

const QOS_1: u8 = 0x02;
const PUBACK: u8 = 0x40;

/// The ID of every published packet. A constant is enough, because each connection publishes only one message.
const PACKET_ID: [u8; 2] = [0, 1];

pub fn publish(config: Config, notification: Notification) -> Result<()> {
    let topic = config.topic.as_deref().context("config: a notifier needs a topic")?;
    ensure!(!topic.contains(['+', '#']), "config: the topic must not contain the wildcards + or #");
    ensure!(config.warning_seconds.is_none(), "config: warning_seconds applies only to checks: remove it");
    let mut body = Vec::new();
    append_mqtt_string(&mut body, topic.as_bytes())?;
    body.extend(PACKET_ID);
    body.extend(to_json(&notification).to_string().into_bytes());

    let mut broker = open_connection(&config)?;
    connect_to_broker(&mut broker, &config, &unique_run_id())?;
    broker.write_all(&encode_packet(PUBLISH | QOS_1, &body)).context("could not send the message")?;
    wait_for_packet(&mut broker, |kind, body| (kind == PUBACK && body == PACKET_ID).then_some(()))
        .context("the broker did not acknowledge the message")?;
    // Ignore the error: the message has been delivered, even if the broker has already closed the connection.
    let _ = broker.write_all(&encode_packet(DISCONNECT, &[]));
    Ok(())
}
