//! A check that prints a file, and exits with the code in its first argument.
const std = @import("std");

pub fn main(init: std.process.Init) !u8 {
    const args = try init.minimal.args.toSlice(init.arena.allocator());
    var buffer: [100]u8 = undefined;
    const text = try std.Io.Dir.cwd().readFile(init.io, args[2], &buffer);
    var output = std.Io.File.stdout().writerStreaming(init.io, &.{});
    try output.interface.print("read {s} | bytes={d}\n", .{ text, text.len });
    return std.fmt.parseInt(u8, args[1], 10);
}
