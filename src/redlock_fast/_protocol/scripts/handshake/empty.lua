#!lua flags=no-writes
-- Shows in a handshake whether the server allows EVAL and EVALSHA.
--
-- The flag in the first line exempts it from a pause of writes. Before Redis 7, that line is a
-- syntax error.
--
-- KEYS     none
--
-- Replies  1

return 1
