//! CEL lists and maps, either borrowed from an object or built by an expression.
//!
//! Both behave alike, except that order is irrelevant in lists whose `x-kubernetes-list-type` is
//! `set` or `map`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value as Json;

use super::json;
use super::{Outcome, Text, Value};
use crate::escape::escape;
use crate::meter::{Fault, Meter};
use crate::types::shape::{ANY, Form, ListType, Shape};

/// A list.
#[derive(Clone, Debug)]
pub enum List<'a> {
    /// Built by the expression.
    Made(Arc<Vec<Value<'a>>>),
    /// Borrowed from the object.
    Held(&'a [Json], &'a Shape),
    /// A concatenation that keeps the set or map semantics of its shape.
    Joined(Arc<Vec<Value<'a>>>, &'a Shape),
}

/// A map or an object.
#[derive(Clone, Debug)]
pub enum Map<'a> {
    /// Built by the expression.
    Made(Arc<BTreeMap<Key, (Value<'a>, Value<'a>)>>),
    /// A device's attributes or capacities by domain. An unknown domain reads as an empty map.
    Domains(Arc<BTreeMap<Key, (Value<'a>, Value<'a>)>>),
    /// Borrowed from the object.
    Held(&'a serde_json::Map<String, Json>, &'a Shape),
}

/// The key of a map built by an expression. `1` and `1u` are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A boolean.
    Bool(bool),
    /// A signed or unsigned integer.
    Number(i128),
    /// A string.
    Text(Arc<str>),
}

impl Key {
    pub(crate) fn of(value: &Value<'_>) -> Option<Self> {
        Some(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Number((*value).into()),
            Value::Uint(value) => Self::Number((*value).into()),
            Value::Double(value) if value.fract() == 0.0 => Self::Number(*value as i128),
            Value::Text(text) => Self::Text((**text).into()),
            _ => return None,
        })
    }
}

impl<'a> List<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Made(items) | Self::Joined(items, _) => items.len(),
            Self::Held(items, _) => items.len(),
        }
    }

    fn item_shape(shape: &'a Shape) -> &'a Shape {
        match &shape.form {
            Form::List(items, _) => items,
            _ => &ANY,
        }
    }

    pub(crate) fn get(&self, at: usize) -> Option<Outcome<'a>> {
        match self {
            Self::Made(items) | Self::Joined(items, _) => items.get(at).cloned().map(Ok),
            Self::Held(items, shape) => {
                items.get(at).map(|item| json::view(item, Self::item_shape(shape)))
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Outcome<'a>> + '_ {
        (0..self.len()).filter_map(|at| self.get(at))
    }

    /// All items, for functions that need them at once.
    pub(crate) fn items(&self, meter: &mut Meter) -> Result<Vec<Value<'a>>, Fault> {
        meter.work(self.len() * size_of::<Value<'_>>())?;
        self.iter().collect()
    }

    fn kind(&self) -> &ListType {
        match self {
            Self::Held(_, Shape { form: Form::List(_, kind), .. })
            | Self::Joined(_, Shape { form: Form::List(_, kind), .. }) => kind,
            _ => &ListType::Ordered,
        }
    }

    pub(crate) fn contains(&self, value: &Value<'_>, meter: &mut Meter) -> Result<bool, Fault> {
        for item in self.iter() {
            if item?.equals(value, meter)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn equals(&self, other: &List<'_>, meter: &mut Meter) -> Result<bool, Fault> {
        if self.len() != other.len() {
            return Ok(false);
        }
        match self.kind() {
            ListType::Ordered => {
                for (one, other) in self.iter().zip(other.iter()) {
                    if !one?.equals(&other?, meter)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            ListType::Set => Ok(self.item_keys(&[], meter)? == other.item_keys(&[], meter)?),
            ListType::Keyed(keys) => {
                let mut known = BTreeMap::new();
                for item in self.iter() {
                    let item = item?;
                    known.insert(item_key(&item, keys, meter)?, item);
                }
                let mut seen = BTreeSet::new();
                for item in other.iter() {
                    let item = item?;
                    let mark = item_key(&item, keys, meter)?;
                    let same = known.get(&mark).map(|one| one.equals(&item, meter)).transpose()?;
                    if same != Some(true) {
                        return Ok(false);
                    }
                    seen.insert(mark);
                }
                Ok(seen.len() == known.len())
            }
        }
    }

    fn item_keys(&self, keys: &[String], meter: &mut Meter) -> Result<BTreeSet<String>, Fault> {
        self.iter().map(|item| item_key(&item?, keys, meter)).collect()
    }

    /// Concatenates two lists. Set and map lists do not gain duplicates.
    pub(crate) fn joined(self, other: &List<'a>, meter: &mut Meter) -> Result<Self, Fault> {
        let kind = self.kind().clone();
        let shape = match self {
            Self::Held(_, shape) | Self::Joined(_, shape) => Some(shape),
            Self::Made(_) => None,
        };
        let mut all = match self {
            Self::Made(items) | Self::Joined(items, _) => items,
            list @ Self::Held(..) => Arc::new(list.items(meter)?),
        };
        if Arc::strong_count(&all) > 1 {
            meter.work(all.len() * size_of::<Value<'_>>())?;
        }
        let items = Arc::make_mut(&mut all);
        let keys = match &kind {
            ListType::Ordered => {
                items.extend(other.items(meter)?);
                return Ok(Self::Made(all));
            }
            ListType::Set => &[][..],
            ListType::Keyed(keys) => keys,
        };
        let mut places = BTreeMap::new();
        for (at, item) in items.iter().enumerate() {
            places.insert(item_key(item, keys, meter)?, at);
        }
        for item in other.items(meter)? {
            let mark = item_key(&item, keys, meter)?;
            match places.get(&mark) {
                Some(at) => items[*at] = item,
                None => {
                    places.insert(mark, items.len());
                    items.push(item);
                }
            }
        }
        Ok(match shape {
            Some(shape) => Self::Joined(all, shape),
            None => Self::Made(all),
        })
    }
}

/// The identity of an item: its key fields in a map list, its whole value in a set.
fn item_key(item: &Value<'_>, keys: &[String], meter: &mut Meter) -> Result<String, Fault> {
    let mut text = String::new();
    if keys.is_empty() {
        json::write(item, &mut text, meter)?;
    }
    for key in keys {
        if let Value::Map(map) = item
            && let Some(value) = map.property(key)
        {
            json::write(&value?, &mut text, meter)?;
        }
        text.push('\0');
    }
    Ok(text)
}

impl<'a> Map<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Made(entries) | Self::Domains(entries) => entries.len(),
            Self::Held(fields, _) => fields.len(),
        }
    }

    /// The value of a field by its escaped CEL name.
    pub(crate) fn field(&self, name: &str) -> Option<Outcome<'a>> {
        match self {
            Self::Made(entries) => {
                entries.get(&Key::Text(name.into())).map(|(_, value)| Ok(value.clone()))
            }
            Self::Domains(entries) => Some(Ok(match entries.get(&Key::Text(name.into())) {
                Some((_, value)) => value.clone(),
                None => Value::Map(Self::Made(Arc::default())),
            })),
            Self::Held(fields, shape) => match &shape.form {
                Form::Object(object) => {
                    let (property, _) = object.field(name)?;
                    self.property(property).filter(|one| !matches!(one, Ok(Value::Null)))
                }
                Form::Map(values) => fields.get(name).map(|one| json::view(one, values)),
                _ => fields.get(name).map(|one| json::view(one, &ANY)),
            },
        }
    }

    /// The value of a field by its name in JSON.
    fn property(&self, name: &str) -> Option<Outcome<'a>> {
        let Self::Held(fields, shape) = self else { return self.field(name) };
        match &shape.form {
            Form::Object(object) => {
                let shape: &'a Shape = object.fields.get(name)?;
                let value = fields.get(name)?;
                if value.is_null() { Some(Ok(Value::Null)) } else { Some(json::view(value, shape)) }
            }
            _ => self.field(name),
        }
    }

    pub(crate) fn find(&self, key: &Value<'_>) -> Option<Outcome<'a>> {
        match (self, key) {
            (_, Value::Text(text)) => self.field(text),
            (Self::Made(entries), key) => {
                entries.get(&Key::of(key)?).map(|(_, value)| Ok(value.clone()))
            }
            _ => None,
        }
    }

    pub(crate) fn contains(&self, key: &Value<'_>) -> Result<bool, Fault> {
        match self {
            Self::Domains(all) => Ok(Key::of(key).is_some_and(|key| all.contains_key(&key))),
            _ => Ok(self.find(key).transpose()?.is_some()),
        }
    }

    pub(crate) fn keys(&self) -> Vec<Value<'a>> {
        match self {
            Self::Made(entries) | Self::Domains(entries) => {
                entries.values().map(|(key, _)| key.clone()).collect()
            }
            Self::Held(fields, shape) => {
                let key = |name: &'a String| match &shape.form {
                    Form::Object(object) => {
                        object.fields.get(name)?;
                        escape(name).map(Value::from)
                    }
                    _ => Some(Value::Text(Text::Held(name))),
                };
                fields.keys().filter_map(key).collect()
            }
        }
    }

    pub(crate) fn equals(&self, other: &Map<'_>, meter: &mut Meter) -> Result<bool, Fault> {
        if self.len() != other.len() {
            return Ok(false);
        }
        if let (Self::Held(fields, shape), Map::Held(others, _)) = (self, other)
            && let Form::Object(object) = &shape.form
        {
            for (name, value) in *fields {
                let Some(theirs) = others.get(name) else {
                    // Fields that are not in the schema may be missing on the other side.
                    if object.fields.contains_key(name) && !value.is_null() {
                        return Ok(false);
                    }
                    continue;
                };
                let is_same = match object.fields.get(name) {
                    Some(shape) if !matches!(shape.form, Form::Hidden) && !value.is_null() => {
                        let one = json::view(value, shape)?;
                        !theirs.is_null() && one.equals(&json::view(theirs, shape)?, meter)?
                    }
                    _ => {
                        meter.work(1)?;
                        value == theirs
                    }
                };
                if !is_same {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        for key in self.keys() {
            let (Some(one), Some(theirs)) = (self.find(&key), other.find(&key)) else {
                return Ok(false);
            };
            if !one?.equals(&theirs?, meter)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The map with one more entry.
    pub(crate) fn with(
        self,
        key: &Value<'a>,
        value: Value<'a>,
        meter: &mut Meter,
    ) -> Result<Self, Fault> {
        let mut entries = match self {
            Self::Made(entries) | Self::Domains(entries) => entries,
            held @ Self::Held(..) => {
                let mut made = BTreeMap::new();
                for key in held.keys() {
                    let value = held.find(&key).transpose()?.unwrap_or(Value::Null);
                    made.extend(Key::of(&key).map(|one| (one, (key, value))));
                }
                Arc::new(made)
            }
        };
        let copied = if Arc::strong_count(&entries) > 1 { entries.len() } else { 1 };
        meter.work(copied * 4 * size_of::<Value<'_>>())?;
        let mark = Key::of(key).ok_or_else(Fault::no_overload)?;
        let all = Arc::make_mut(&mut entries);
        if all.contains_key(&mark) {
            let mut shown = String::new();
            json::write(key, &mut shown, meter)?;
            return Err(Fault::new(format!("insert failed: key {shown} already exists")));
        }
        all.insert(mark, (key.clone(), value));
        Ok(Self::Made(entries))
    }
}
