//! The rules by which agents tell what is wrong: the findings of [`doctor`], each [node's status](node_status), the
//! [alerts](alert) about them, the recent log and crashes ([`diagnostics`]), and the figures of [`top`].

pub mod alert;
pub mod diagnostics;
pub mod doctor;
pub mod node_status;
pub mod top;
