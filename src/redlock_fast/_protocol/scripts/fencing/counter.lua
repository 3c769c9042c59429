-- Reads the fencing counter. Changes nothing.
--
-- KEYS[1]  COUNT_KEY
--
-- Replies  the counter plus 1
-- Errors   those of includes/require_counter.lua

include '../includes/require_counter.lua'
return found[3] + 1
