//! Typed views of the JSON in config entries.
//!
//! [`blocks!`] takes one description of each field and generates two things: the schema for [`super::shape::read`], and
//! a struct that borrows from the JSON that `read` returns. Decoding a struct never fails: a missing or null field
//! decodes to an empty value, and an unknown field is skipped. A free-form field has the type `&Value`, and its content
//! keeps the spelling that the entry's author used.

use std::collections::BTreeMap;

use serde_json::Value;

use super::entry::array_items;
use super::shape::Shape;

/// Declares structs for JSON objects. Each line describes one field:
///
/// ```text
/// "JsonName" as member: Type, visibility, effect;
/// ```
///
/// `Type` must implement [`Field`]. `visibility` is a [`super::shape::FieldVisibility`], and `effect` is a
/// [`super::shape::FieldEffect`]. A field without `as member` appears in the schema but not in the struct.
macro_rules! blocks {
    ($(
        $(#[$doc:meta])*
        struct $name:ident $(<$lifetime:lifetime>)? {
            $($json:literal $(as $member:ident)?: $type:ty, $visibility:ident, $effect:ident $(($paths:expr))?;)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Default)]
        pub(crate) struct $name $(<$lifetime>)? {
            $($(pub $member: $type,)?)*
        }

        impl<'a> $name $(<$lifetime>)? {
            /// The schema of the object.
            pub const FIELDS: &'static [$crate::shape::FieldShape] = &[$($crate::shape::FieldShape {
                name: $json,
                shape: <$type as $crate::typed_views::Field<'a>>::SHAPE,
                visibility: $crate::shape::FieldVisibility::$visibility,
                effect: $crate::shape::FieldEffect::$effect $(($paths))?,
            }),*];

            /// Decodes a JSON object whose field names and types already match the schema.
            #[allow(unused_variables, reason = "some structs have no members")]
            pub fn of(fields: &'a serde_json::Map<String, serde_json::Value>) -> Self {
                $name { $($($member: $crate::typed_views::Field::decode(fields.get($json).unwrap_or_default()),)?)* }
            }
        }

        impl<'a> $crate::typed_views::Field<'a> for $name $(<$lifetime>)? {
            const SHAPE: $crate::shape::Shape = $crate::shape::Shape::Object(Self::FIELDS);

            fn decode(value: &'a serde_json::Value) -> Self {
                value.as_object().map(Self::of).unwrap_or_default()
            }
        }
    )*};
}

pub(super) use blocks;

/// A Rust type that a field of a config entry can be decoded into.
pub(super) trait Field<'a> {
    /// The schema of the field's value.
    const SHAPE: Shape;

    /// Decodes a value that [`super::shape::read`] has normalized.
    fn decode(value: &'a Value) -> Self;
}

/// A list of strings. A stored list can contain null.
pub(super) type NullableStrings<'a> = Vec<Option<&'a str>>;

/// A duration in Go's format; empty if the field is not set.
#[derive(Clone, Copy, Default)]
pub(super) struct DurationText<'a>(pub &'a str);

/// A decoded value together with its JSON, which includes any unknown fields.
#[derive(Default)]
pub(super) struct DecodedWithJson<'a, T> {
    pub json: &'a Value,
    decoded: T,
}

impl<T> std::ops::Deref for DecodedWithJson<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.decoded
    }
}

impl<'a, T: Field<'a>> Field<'a> for DecodedWithJson<'a, T> {
    const SHAPE: Shape = T::SHAPE;

    fn decode(json: &'a Value) -> Self {
        DecodedWithJson { json, decoded: T::decode(json) }
    }
}

impl<'a> Field<'a> for &'a str {
    const SHAPE: Shape = Shape::Text;

    fn decode(value: &'a Value) -> Self {
        value.as_str().unwrap_or_default()
    }
}

impl Field<'_> for bool {
    const SHAPE: Shape = Shape::Flag;

    fn decode(value: &Value) -> Self {
        *value == true
    }
}

impl Field<'_> for i64 {
    const SHAPE: Shape = Shape::Integer;

    fn decode(value: &Value) -> Self {
        value.as_i64().unwrap_or_default()
    }
}

impl Field<'_> for f64 {
    const SHAPE: Shape = Shape::Number;

    fn decode(value: &Value) -> Self {
        value.as_f64().unwrap_or_default()
    }
}

impl<'a> Field<'a> for DurationText<'a> {
    const SHAPE: Shape = Shape::Duration;

    fn decode(value: &'a Value) -> Self {
        DurationText(Field::decode(value))
    }
}

impl<'a> Field<'a> for &'a Value {
    const SHAPE: Shape = Shape::Any;

    fn decode(value: &'a Value) -> Self {
        value
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<T> {
    const SHAPE: Shape = T::SHAPE;

    fn decode(value: &'a Value) -> Self {
        (!value.is_null()).then(|| T::decode(value))
    }
}

impl<'a, T: Field<'a>> Field<'a> for Vec<T> {
    const SHAPE: Shape = Shape::List(&T::SHAPE);

    fn decode(value: &'a Value) -> Self {
        array_items(Some(value)).iter().map(T::decode).collect()
    }
}

impl<'a, T: Field<'a>> Field<'a> for BTreeMap<&'a str, T> {
    const SHAPE: Shape = Shape::Map(&T::SHAPE);

    fn decode(value: &'a Value) -> Self {
        value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), T::decode(value))).collect()
    }
}
