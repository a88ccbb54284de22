//! Template values, modeled on Go's types.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdMap;

use super::identity::{MapIdentities, MapIdentity};
use super::memory::{self, MemoryCharge};

/// The memory overhead of a string, in bytes.
const TEXT_OVERHEAD_BYTES: usize = 32;
const MAP_ENTRY_OVERHEAD_BYTES: usize = 96;

/// The estimated printed size of a number, or of the punctuation around a value, in bytes.
const SCALAR_SIZE_ESTIMATE_BYTES: usize = 8;

/// A string that may contain any bytes, so that KV values are rendered unchanged.
#[derive(Clone)]
pub struct Text {
    bytes: Arc<[u8]>,
    is_number: bool,
}

impl Text {
    /// Creates the equivalent of Go's `json.Number`. Functions and comparisons treat the value as a string, but JSON,
    /// YAML and TOML encode it as a number.
    #[must_use]
    pub fn from_json_number(number: &serde_json::Number) -> Text {
        let mut text = Text::from(number.to_string());
        text.is_number = true;
        text
    }

    /// Whether this string was created by [`Text::from_json_number`], and is therefore encoded as a number.
    #[must_use]
    pub fn is_json_number(&self) -> bool {
        self.is_number
    }

    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The contents as a `str`, with invalid UTF-8 replaced.
    #[must_use]
    pub fn chars(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.bytes)
    }
}

impl PartialEq for Text {
    fn eq(&self, other: &Text) -> bool {
        crate::count_work();
        self.bytes == other.bytes
    }
}

impl Eq for Text {}

impl PartialOrd for Text {
    fn partial_cmp(&self, other: &Text) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text {
    fn cmp(&self, other: &Text) -> std::cmp::Ordering {
        crate::count_work();
        self.bytes.cmp(&other.bytes)
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.chars(), out)
    }
}

impl<T: AsRef<[u8]>> From<T> for Text {
    fn from(bytes: T) -> Text {
        let bytes = if memory::admit_allocation(bytes.as_ref().len()) { bytes.as_ref() } else { &[] };
        memory::record_allocation(bytes.len() + TEXT_OVERHEAD_BYTES);
        Text { bytes: Arc::from(bytes), is_number: false }
    }
}

impl Default for Text {
    fn default() -> Text {
        Text::from("")
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        if Arc::strong_count(&self.bytes) == 1 {
            memory::record_deallocation(self.bytes.len() + TEXT_OVERHEAD_BYTES);
        }
    }
}

/// A key of a map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A number, such as a port.
    Int(i64),
    /// A string.
    Text(Text),
}

impl<T: AsRef<[u8]>> From<T> for Key {
    fn from(text: T) -> Key {
        Key::Text(text.into())
    }
}

impl Key {
    /// The key as a value.
    #[must_use]
    pub fn value(&self) -> Value {
        match self {
            Key::Int(number) => Value::Int(*number),
            Key::Text(text) => Value::Text(text.clone()),
        }
    }

    /// The key as a string.
    #[must_use]
    pub fn name(&self) -> Cow<'_, str> {
        match self {
            Key::Int(number) => Cow::Owned(number.to_string()),
            Key::Text(text) => text.chars(),
        }
    }
}

/// The maximum nesting depth of values. Traversals are recursive, and a stack overflow would crash the agent.
pub const DEPTH_MAX: usize = 500;

/// A list of values.
#[derive(Clone, Debug)]
pub struct List {
    items: Vec<Value>,
    depth: usize,
    printed_bytes: usize,
    nested_maps: MapIdentities,
    _charge: MemoryCharge,
}

impl PartialEq for List {
    fn eq(&self, other: &List) -> bool {
        self.items == other.items
    }
}

impl Deref for List {
    type Target = [Value];

    fn deref(&self) -> &[Value] {
        &self.items
    }
}

/// A map. Its entries are sorted by key, which is also how Go prints a map.
#[derive(Clone, Debug)]
pub struct Map {
    /// The entries. A modified copy shares most of them with the original.
    pub entries: OrdMap<Key, Value>,
    /// The value that a lookup yields for a missing key. This is the zero value of the Go map's element type.
    pub absent: Value,
    depth: usize,
    printed_bytes: usize,
    charge: MemoryCharge,
    pub(super) identity: MapIdentity,
    pub(super) nested_maps: MapIdentities,
}

impl PartialEq for Map {
    fn eq(&self, other: &Map) -> bool {
        self.entries == other.entries
    }
}

impl Map {
    /// Inserts a value.
    ///
    /// # Errors
    /// The value would be nested too deeply.
    pub fn insert(&mut self, key: Key, value: Value) -> Result<(), String> {
        let depth = self.depth.max(1 + value.depth());
        if depth > DEPTH_MAX {
            return Err(nesting_limit_message());
        }
        self.depth = depth;
        self.nested_maps = self.nested_maps.union(value.map_identities());
        let key_bytes = key.value().estimated_printed_bytes();
        self.printed_bytes = self.printed_bytes.saturating_add(value.estimated_printed_bytes());
        self.printed_bytes = match self.entries.insert(key, value) {
            Some(old) => self.printed_bytes.saturating_sub(old.estimated_printed_bytes()),
            None => {
                self.charge.add(MAP_ENTRY_OVERHEAD_BYTES);
                self.printed_bytes.saturating_add(key_bytes)
            }
        };
        Ok(())
    }
}

/// The error message for values that are nested too deeply.
pub fn nesting_limit_message() -> String {
    format!("the value is nested more than {DEPTH_MAX} levels deep")
}

/// The type of a record: its Go type name, which error messages use, and its field names in order.
#[derive(Debug)]
pub struct RecordShape {
    /// The Go type name, such as `*dependency.Node`.
    pub name: &'static str,
    /// The fields' names.
    pub fields: &'static [&'static str],
}

/// A Go struct: fields with fixed names.
#[derive(Clone, Debug)]
pub struct Record {
    /// The struct type.
    pub shape: &'static RecordShape,
    /// The values of the fields, in the order of the shape's field names.
    pub values: Vec<Value>,
    depth: usize,
    printed_bytes: usize,
    _charge: MemoryCharge,
}

impl Record {
    /// The value of a field.
    #[must_use]
    pub fn get(&self, field: &str) -> Option<&Value> {
        self.shape.fields.iter().position(|name| *name == field).and_then(|place| self.values.get(place))
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        std::ptr::eq(self.shape, other.shape) && self.values == other.values
    }
}

fn container_depth<'a>(values: impl IntoIterator<Item = &'a Value>) -> usize {
    1 + values.into_iter().map(Value::depth).max().unwrap_or(0)
}

fn nested_maps<'a>(values: impl IntoIterator<Item = &'a Value>) -> MapIdentities {
    values.into_iter().map(Value::map_identities).fold(MapIdentities::NONE, MapIdentities::union)
}

fn sum_printed_bytes<'a>(values: impl IntoIterator<Item = &'a Value>) -> usize {
    values.into_iter().map(Value::estimated_printed_bytes).fold(SCALAR_SIZE_ESTIMATE_BYTES, usize::saturating_add)
}

/// A template value. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The absence of a value, such as `.` in a template that was called without data. Accessing a field yields
    /// `Absent` again.
    Absent,
    /// Go's `nil`. It has no fields.
    Nil,
    /// `true` or `false`.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A floating-point number.
    Float(f64),
    /// A string.
    Text(Text),
    /// A list.
    List(Arc<List>),
    /// A map.
    Map(Arc<Map>),
    /// A struct.
    Record(Arc<Record>),
    /// A time, in milliseconds since the Unix epoch.
    Time(i64),
    /// A half-open range of integers, for loops.
    Numbers(i64, i64),
    /// A named object with methods but no fields, such as `scratch`. A method call runs the template function whose
    /// name is `OBJECT.METHOD`.
    Object(&'static str),
}

impl Value {
    /// A list.
    #[must_use]
    pub fn list(items: impl IntoIterator<Item = Value>) -> Value {
        let mut charge = MemoryCharge::new(size_of::<List>());
        let items: Vec<Value> = items.into_iter().take_while(|_| charge.add(size_of::<Value>())).collect();
        let depth = container_depth(&items);
        let printed_bytes = sum_printed_bytes(&items);
        let nested_maps = nested_maps(&items);
        Value::List(Arc::new(List { items, depth, printed_bytes, nested_maps, _charge: charge }))
    }

    /// A list of strings.
    #[must_use]
    pub fn string_list<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Value {
        Value::list(items.into_iter().map(Value::from))
    }

    /// A map whose missing keys yield nil.
    #[must_use]
    pub fn map(entries: BTreeMap<Key, Value>) -> Value {
        Value::map_with_default(entries, Value::Nil)
    }

    /// A map whose missing keys yield `absent`.
    #[must_use]
    pub(crate) fn map_with_default(entries: BTreeMap<Key, Value>, absent: Value) -> Value {
        let depth = container_depth(entries.values());
        let key_bytes = entries.keys().map(|key| key.value().estimated_printed_bytes());
        let printed_bytes = key_bytes.fold(sum_printed_bytes(entries.values()), usize::saturating_add);
        let charge = MemoryCharge::new(size_of::<Map>() + entries.len().next_multiple_of(8) * MAP_ENTRY_OVERHEAD_BYTES);
        let nested_maps = nested_maps(entries.values());
        let entries = entries.into_iter().collect();
        let identity = MapIdentity::new();
        Value::Map(Arc::new(Map { entries, absent, depth, printed_bytes, charge, identity, nested_maps }))
    }

    /// Creates a struct value. `values` has one value for each field of `shape`, in the same order.
    #[must_use]
    pub fn record(shape: &'static RecordShape, values: Vec<Value>) -> Value {
        debug_assert_eq!(shape.fields.len(), values.len(), "{}", shape.name);
        let depth = container_depth(&values);
        let printed_bytes = sum_printed_bytes(&values);
        let _charge = MemoryCharge::new(size_of_val(&*values));
        Value::Record(Arc::new(Record { shape, values, depth, printed_bytes, _charge }))
    }

    /// Estimates the printed size in bytes. A shared value is counted once per reference, so the estimate can far
    /// exceed the memory use.
    pub(super) fn estimated_printed_bytes(&self) -> usize {
        match self {
            Value::Text(text) => text.bytes().len() + SCALAR_SIZE_ESTIMATE_BYTES,
            Value::List(list) => list.printed_bytes,
            Value::Map(map) => map.printed_bytes,
            Value::Record(record) => record.printed_bytes,
            // The JSON encoder writes at most the first 2^20 integers of a range, so count no more than that.
            Value::Numbers(start, end) => {
                end.saturating_sub(*start).clamp(1, 1 << 20) as usize * SCALAR_SIZE_ESTIMATE_BYTES
            }
            _ => SCALAR_SIZE_ESTIMATE_BYTES,
        }
    }

    /// Covers this map, and the maps that this list or map contains at any depth.
    pub(super) fn map_identities(&self) -> MapIdentities {
        match self {
            Value::List(list) => list.nested_maps,
            Value::Map(map) => map.nested_maps.union(map.identity.into()),
            _ => MapIdentities::NONE,
        }
    }

    /// The nesting depth of lists, maps and structs.
    #[must_use]
    pub fn depth(&self) -> usize {
        match self {
            Value::List(list) => list.depth,
            Value::Map(map) => map.depth,
            Value::Record(record) => record.depth,
            _ => 0,
        }
    }

    /// Whether `if` treats the value as true: anything that is not empty, zero or nil.
    #[must_use]
    pub fn is_true(&self) -> bool {
        match self {
            Value::Absent | Value::Nil => false,
            Value::Bool(on) => *on,
            Value::Int(number) => *number != 0,
            Value::Uint(number) => *number != 0,
            Value::Float(number) => *number != 0.0,
            Value::Text(text) => !text.bytes().is_empty(),
            Value::List(items) => !items.is_empty(),
            Value::Map(map) => !map.entries.is_empty(),
            Value::Record(_) | Value::Time(_) | Value::Numbers(..) | Value::Object(_) => true,
        }
    }

    /// The Go type name, for messages.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Absent | Value::Nil => "interface {}",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint64",
            Value::Float(_) => "float64",
            Value::Text(_) => "string",
            Value::List(items) => match items.first() {
                Some(Value::Text(_)) => "[]string",
                _ => "[]interface {}",
            },
            Value::Map(map) => match &map.absent {
                Value::Text(_) => "map[string]string",
                _ => "map[string]interface {}",
            },
            Value::Record(record) => record.shape.name,
            Value::Time(_) => "time.Time",
            Value::Numbers(..) => "<-chan int64",
            Value::Object(name) => name,
        }
    }
}

impl<T: AsRef<[u8]>> From<T> for Value {
    fn from(text: T) -> Value {
        Value::Text(text.into())
    }
}

/// Whether a value is a struct of the type `shape`.
#[must_use]
pub fn is_record_of_type(value: &Value, shape: &'static RecordShape) -> bool {
    matches!(value, Value::Record(record) if std::ptr::eq(record.shape, shape))
}
