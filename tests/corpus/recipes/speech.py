"""Speech recognition with transformers."""

import torch
from transformers import (
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    Trainer,
    TrainingArguments,
    Wav2Vec2Config,
    Wav2Vec2ForCTC,
    WhisperConfig,
    WhisperForConditionalGeneration,
)

from tests.corpus.recipes.common import (
    END,
    EXAMPLES,
    PAD,
    WORDS,
    integers,
    normal,
    padded,
    recipe,
    token_ids,
    trainer_arguments,
    trainer_class,
    transformer_sizes,
)


@recipe
def whisper(worker):
    """Whisper with Seq2SeqTrainer."""

    def collate(rows):
        features = torch.stack([row["input_features"] for row in rows])
        return {"input_features": features, "labels": padded([row["labels"] for row in rows], -100)}

    sizes = {"layers": 2, "attention_heads": 2, "ffn_dim": 64}
    config = WhisperConfig(
        vocab_size=WORDS,
        num_mel_bins=8,
        d_model=32,
        max_source_positions=12,
        max_target_positions=16,
        pad_token_id=PAD,
        bos_token_id=END,
        eos_token_id=END,
        decoder_start_token_id=END,
        begin_suppress_tokens=None,
        **{f"{half}_{key}": size for half in ("encoder", "decoder") for key, size in sizes.items()},
    )
    trainer = trainer_class(Seq2SeqTrainer, worker)(
        model=WhisperForConditionalGeneration(config),
        args=Seq2SeqTrainingArguments(**trainer_arguments(worker)),
        train_dataset=[{"input_features": normal(8, 24), "labels": token_ids()} for _ in range(EXAMPLES)],
        data_collator=collate,
    )
    trainer.train()
    return trainer.model


@recipe
def wav2vec2(worker):
    """wav2vec2 with a CTC loss and a frozen feature encoder, with Trainer."""

    def collate(rows):
        waves = [row["input_values"] for row in rows]
        return {
            "input_values": padded(waves),
            "attention_mask": padded([torch.ones(len(each), dtype=torch.long) for each in waves]),
            "labels": padded([row["labels"] for row in rows], -100),
        }

    config = Wav2Vec2Config(
        vocab_size=WORDS,
        conv_dim=(16, 16),
        conv_kernel=(8, 4),
        conv_stride=(4, 4),
        num_conv_pos_embeddings=4,
        num_conv_pos_embedding_groups=2,
        feat_extract_norm="layer",
        do_stable_layer_norm=True,
        ctc_loss_reduction="mean",
        mask_time_prob=0.0,
        layerdrop=0.0,
        **{f"{place}_dropout": 0.0 for place in ("hidden", "activation", "attention", "final")},
        **transformer_sizes(),
    )
    model = Wav2Vec2ForCTC(config)
    model.freeze_feature_encoder()
    examples = [{"input_values": normal(int(integers(240, 400))), "labels": token_ids(2, 6)} for _ in range(EXAMPLES)]
    trainer = trainer_class(Trainer, worker)(
        model=model, args=TrainingArguments(**trainer_arguments(worker)), train_dataset=examples, data_collator=collate
    )
    trainer.train()
    return model
