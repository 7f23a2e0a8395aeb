"""Language models from transformers, TRL and PEFT."""

from pathlib import Path

import accelerate
import torch
import torch.nn.functional as F
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import (
    BertForSequenceClassification,
    DataCollatorForLanguageModeling,
    DataCollatorForSeq2Seq,
    DataCollatorWithPadding,
    LlamaConfig,
    LlamaForCausalLM,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
    Trainer,
    TrainingArguments,
    get_linear_schedule_with_warmup,
)
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from paceline.integrations.huggingface import Accelerator
from tests.corpus.recipes.common import (
    END,
    EXAMPLES,
    PAD,
    WORDS,
    adamw,
    batches,
    bert_config,
    integers,
    is_plain,
    recipe,
    sentence,
    token_ids,
    tokenizer,
    trainer_arguments,
    trainer_class,
    transformer_sizes,
)


def llama(**settings):
    torch.manual_seed(0)
    tokens = {"vocab_size": WORDS, "pad_token_id": PAD, "eos_token_id": END, "bos_token_id": None}
    return LlamaForCausalLM(LlamaConfig(initializer_range=0.1, **tokens, **transformer_sizes(), **settings))


def labelled_sentences():
    examples = [{"input_ids": token_ids(), "label": int(integers(0, 3))} for _ in range(EXAMPLES)]
    return batches(examples, DataCollatorWithPadding(tokenizer()))


@recipe
def glue(worker):
    """BERT on a GLUE task, with accelerate."""
    accelerator = accelerate.Accelerator(cpu=True) if is_plain(worker) else Accelerator(worker, cpu=True)
    model, loader = BertForSequenceClassification(bert_config(num_labels=3)), labelled_sentences()
    optimizer = adamw(model.parameters())
    scheduler = get_linear_schedule_with_warmup(optimizer, 1, len(loader))
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    return accelerator.unwrap_model(model)


@recipe
def llama_trainer(worker):
    """Llama with Trainer."""
    trainer = trainer_class(Trainer, worker)(
        model=llama(),
        args=TrainingArguments(**trainer_arguments(worker)),
        train_dataset=[{"input_ids": token_ids()} for _ in range(EXAMPLES)],
        data_collator=DataCollatorForLanguageModeling(tokenizer(), mlm=False),
    )
    trainer.train()
    return trainer.model


@recipe
def t5(worker):
    """T5 with Seq2SeqTrainer."""
    sizes = {"d_model": 32, "d_kv": 16, "d_ff": 64, "num_layers": 2, "num_heads": 2}
    model = T5ForConditionalGeneration(
        T5Config(vocab_size=WORDS, dropout_rate=0.0, decoder_start_token_id=PAD, **sizes)
    )
    trainer = trainer_class(Seq2SeqTrainer, worker)(
        model=model,
        args=Seq2SeqTrainingArguments(**trainer_arguments(worker)),
        train_dataset=[{"input_ids": token_ids(), "labels": token_ids(2, 8)} for _ in range(EXAMPLES)],
        data_collator=DataCollatorForSeq2Seq(tokenizer(), model),
    )
    trainer.train()
    return model


@recipe
def sft_lora(worker):
    """TRL's SFTTrainer with LoRA, on prompts and completions."""
    examples = [{"prompt": sentence(), "completion": f" {sentence()}"} for _ in range(EXAMPLES)]
    trainer = trainer_class(SFTTrainer, worker)(
        model=llama(),
        args=SFTConfig(**trainer_arguments(worker)),
        train_dataset=Dataset.from_list(examples),
        processing_class=tokenizer(),
        peft_config=LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    trainer.train()
    return trainer.model


@recipe(calls_several_times=True)
def dpo(worker):
    """TRL's DPOTrainer with a reference model."""
    examples = [
        {"prompt": sentence(), "chosen": f" {sentence()}", "rejected": f" {sentence()}"} for _ in range(EXAMPLES)
    ]
    trainer = trainer_class(DPOTrainer, worker)(
        model=llama(),
        ref_model=llama(),
        args=DPOConfig(**trainer_arguments(worker)),
        train_dataset=Dataset.from_list(examples),
        processing_class=tokenizer(),
    )
    trainer.train()
    return trainer.model


@recipe
def merged_lora(worker):
    """A LoRA loop that ends in `merge_and_unload().save_pretrained()`."""
    model = get_peft_model(llama(tie_word_embeddings=True), LoraConfig(r=4, lora_alpha=32, task_type="CAUSAL_LM"))
    examples = [{"input_ids": token_ids()} for _ in range(EXAMPLES)]
    loader = batches(examples, DataCollatorForLanguageModeling(tokenizer(), mlm=False))
    model, optimizer, loader = worker.prepare(model, adamw(model.parameters()), loader)
    for batch in loader:
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    folder = Path(worker.args["folder"], "merged")
    model.merge_and_unload().save_pretrained(folder)
    return LlamaForCausalLM.from_pretrained(folder)


@recipe
def distillation(worker):
    """Distillation of BERT's logits and `hidden_states`, from a teacher in `prepare_frozen`."""
    teacher = worker.prepare_frozen(BertForSequenceClassification(bert_config(layers=4, num_labels=3)).eval())
    student = BertForSequenceClassification(bert_config(layers=2, num_labels=3))
    student, optimizer, loader = worker.prepare(student, adamw(student.parameters()), labelled_sentences())
    for batch in loader:
        with torch.no_grad():
            target = teacher(**batch, output_hidden_states=True)
        output = student(**batch, output_hidden_states=True)
        soft = F.kl_div(output.logits.log_softmax(-1), target.logits.softmax(-1), reduction="batchmean")
        pairs = zip(output.hidden_states, target.hidden_states[::2], strict=True)
        (output.loss + soft + sum(F.mse_loss(own, wanted) for own, wanted in pairs)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return student
