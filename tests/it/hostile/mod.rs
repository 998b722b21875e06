//! Malicious input, greedy clients and hostile environments, such as blocked output, few file
//! descriptors and other local users.

mod browsers;
mod costs;
mod crowds;
mod descriptors;
mod downloads;
mod floods;
mod garbage;
mod leftovers;
mod memory;
mod modes;
mod outputs;
mod site;
mod users;
mod wiped;
