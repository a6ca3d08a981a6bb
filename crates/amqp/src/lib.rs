//! The AMQP 1.0 protocol between services and IoT Hub.

mod address;
mod client;
mod feedback;
mod guard;
mod message;
mod refusal;
mod server;
#[cfg(test)]
mod tests;
pub mod websocket;

pub use address::{Address, CBS_PATH, FEEDBACK_PATH, SEND_PATH};
pub use client::{Client, ClientError, FeedbackReceiver, SendError};
pub use feedback::{Feedback, FeedbackLock, Settlement};
pub use message::{MESSAGE_BYTES_MAX, Message};
pub use refusal::{Condition, Refusal};
pub use server::{ConnectionError, Delivery, Grant, Handler, Io, Limits, Outcome, Server};
