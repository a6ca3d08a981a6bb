//! An AMQP message that keeps all its sections when it is forwarded.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::message::__private::{Deserializable, Serializable};
use fe2o3_amqp::types::messaging::{self, AmqpValue, Batch, Body, Data, MessageId, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};

use crate::guard::{Checked, Malformed};
use crate::{Address, Refusal};

/// IoT Hub's limit for [`Message::size`].
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// The annotation with the time at which a hub queued a feedback batch.
const ENQUEUED_TIME: &str = "iothub-enqueuedtime";

pub(crate) type Sections = messaging::Message<Body<Value>>;

/// A cloud-to-device message or a feedback batch. Clones share their content.
#[derive(Clone, PartialEq, Eq)]
pub struct Message(Arc<Sections>);

impl Message {
    /// Creates a message with a binary body.
    pub fn new(body: impl Into<Vec<u8>>) -> Self {
        let body = Body::Data(Batch::new(vec![Data(body.into().into())]));
        Self::from_sections(messaging::Message::builder().body(body).build())
    }

    /// Sets the recipient.
    pub fn with_to(self, to: &Address) -> Self {
        self.with(|system| system.to = Some(to.to_string()))
    }

    /// Sets the message ID.
    pub fn with_id(self, id: &str) -> Self {
        self.with(|system| system.message_id = Some(MessageId::String(id.into())))
    }

    /// Sets the user ID.
    pub fn with_user_id(self, id: &str) -> Self {
        self.with(|system| system.user_id = Some(id.as_bytes().to_vec().into()))
    }

    /// Sets the content type.
    pub fn with_content_type(self, content_type: &str) -> Self {
        self.with(|system| system.content_type = Some(content_type.into()))
    }

    /// Sets the expiry time, in milliseconds since the Unix epoch.
    pub fn with_expiry_ms(self, expiry: i64) -> Self {
        self.with(|system| system.absolute_expiry_time = Some(expiry.into()))
    }

    /// Sets the time at which a hub queued the message, in milliseconds since the Unix epoch.
    pub fn with_enqueued_ms(mut self, time: i64) -> Self {
        let annotations = Arc::make_mut(&mut self.0).message_annotations.get_or_insert_default();
        annotations.insert(OwnedKey::Symbol(ENQUEUED_TIME.into()), Value::Timestamp(time.into()));
        self
    }

    /// Sets an application property.
    pub fn with_property(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        let properties = Arc::make_mut(&mut self.0).application_properties.get_or_insert_default();
        properties.insert(key.into(), SimpleValue::String(value.into()));
        self
    }

    /// Parses the recipient.
    pub fn to(&self) -> Result<Address, Refusal> {
        Address::parse(self.system().and_then(|system| system.to.as_deref()).unwrap_or_default())
    }

    /// Returns the message ID as text.
    pub fn id(&self) -> Option<String> {
        self.system()?.message_id.as_ref().map(id_text)
    }

    /// Returns the correlation ID as text.
    pub fn correlation_id(&self) -> Option<String> {
        self.system()?.correlation_id.as_ref().map(id_text)
    }

    /// Returns the user ID as text.
    pub fn user_id(&self) -> Option<String> {
        Some(String::from_utf8_lossy(self.system()?.user_id.as_ref()?).into_owned())
    }

    /// Returns the content type.
    pub fn content_type(&self) -> Option<String> {
        Some(self.system()?.content_type.as_ref()?.0.clone())
    }

    /// Returns the expiry time, in milliseconds since the Unix epoch.
    pub fn expiry_ms(&self) -> Option<i64> {
        Some(self.system()?.absolute_expiry_time.as_ref()?.milliseconds())
    }

    /// Returns the time at which a hub queued the message, in milliseconds since the Unix epoch.
    pub fn enqueued_ms(&self) -> Option<i64> {
        match self.0.message_annotations.as_ref()?.get(&OwnedKey::Symbol(ENQUEUED_TIME.into()))? {
            Value::Timestamp(time) => Some(time.milliseconds()),
            _ => None,
        }
    }

    /// Returns an application property as text.
    pub fn property(&self, key: &str) -> Option<String> {
        self.0.application_properties.as_ref()?.get(key).map(value_text)
    }

    /// Returns all application properties as text.
    pub fn properties(&self) -> BTreeMap<String, String> {
        let properties = self.0.application_properties.iter().flat_map(|properties| properties.iter());
        properties.map(|(key, value)| (key.clone(), value_text(value))).collect()
    }

    /// Returns the body. A body that is neither binary nor text is returned in AMQP encoding.
    pub fn body(&self) -> Vec<u8> {
        match &self.0.body {
            Body::Data(parts) => parts.iter().map(|part| part.0.as_slice()).collect::<Vec<_>>().concat(),
            Body::Value(AmqpValue(Value::String(text))) => text.as_bytes().to_vec(),
            Body::Value(AmqpValue(Value::Binary(bytes))) => bytes.to_vec(),
            Body::Value(AmqpValue(Value::Null)) | Body::Empty => Vec::new(),
            other => serde_amqp::to_vec(other).unwrap_or_default(),
        }
    }

    /// Returns the size of the body and the application properties, in bytes.
    pub fn size(&self) -> usize {
        self.body().len()
            + self.properties().iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
    }

    pub(crate) fn from_sections(sections: Sections) -> Self {
        Self(Arc::new(sections))
    }

    pub(crate) fn sections(&self) -> &Sections {
        &self.0
    }

    pub(crate) fn decode(checked: &Checked<'_>) -> Result<Self, Malformed> {
        checked.decode().map(|Deserializable::<Sections>(sections)| Self::from_sections(sections))
    }

    pub(crate) fn encode(&self) -> std::io::Result<Vec<u8>> {
        serde_amqp::to_vec(&Serializable(self.sections())).map_err(std::io::Error::other)
    }

    fn system(&self) -> Option<&Properties> {
        self.0.properties.as_ref()
    }

    fn with(mut self, change: impl FnOnce(&mut Properties)) -> Self {
        change(Arc::make_mut(&mut self.0).properties.get_or_insert_default());
        self
    }
}

/// Omits the content, which may be a token or customer data.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message").field("id", &self.id()).field("size", &self.size()).finish_non_exhaustive()
    }
}

fn id_text(id: &MessageId) -> String {
    match id {
        MessageId::Ulong(number) => number.to_string(),
        MessageId::Uuid(uuid) => format!("{uuid:x}"),
        MessageId::Binary(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        MessageId::String(text) => text.clone(),
    }
}

fn value_text(value: &SimpleValue) -> String {
    match value {
        SimpleValue::Null => String::new(),
        SimpleValue::String(text) => text.clone(),
        SimpleValue::Symbol(symbol) => symbol.0.clone(),
        SimpleValue::Binary(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        SimpleValue::Bool(value) => value.to_string(),
        SimpleValue::Int(value) => value.to_string(),
        SimpleValue::Uint(value) => value.to_string(),
        SimpleValue::Long(value) => value.to_string(),
        SimpleValue::Ulong(value) => value.to_string(),
        SimpleValue::Double(value) => value.to_string(),
        other => format!("{other:?}"),
    }
}
